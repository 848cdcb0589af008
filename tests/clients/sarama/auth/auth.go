// Package auth configures sarama from the environment that tests/security/auth.sh exports.
package auth

import (
	"os"
	"sync/atomic"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"

	. "straum/tests/clients/records"
)

var configs atomic.Int32

// Config returns sarama's defaults, plus TLS and SASL if SECURITY is set. Every second config uses
// SaslHandshake v0, which was long sarama's default.
func Config() *sarama.Config {
	config := sarama.NewConfig()
	files := os.Getenv("TLS_FILES")
	if files == "" {
		return config
	}
	config.Net.TLS.Enable = true
	config.Net.TLS.Config = TLS(files)
	mechanism := os.Getenv("SASL_MECHANISM")
	if mechanism == "" {
		return config
	}
	sasl := &config.Net.SASL
	sasl.Enable = true
	sasl.Mechanism = sarama.SASLMechanism(mechanism)
	sasl.User, sasl.Password = os.Getenv("SASL_USER"), os.Getenv("SASL_PASSWORD")
	if configs.Add(1)%2 == 0 && mechanism != sarama.SASLTypeOAuth {
		sasl.Version, config.ApiVersionsRequest = sarama.SASLHandshakeV0, false // v0 requires disabling ApiVersions.
	}
	switch mechanism {
	case sarama.SASLTypeSCRAMSHA256:
		sasl.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &conversation{hash: scram.SHA256} }
	case sarama.SASLTypeSCRAMSHA512:
		sasl.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &conversation{hash: scram.SHA512} }
	case sarama.SASLTypeOAuth:
		token, err := os.ReadFile(files + "/token")
		Must(err)
		sasl.TokenProvider = provider(token)
	}
	return config
}

type provider string

func (token provider) Token() (*sarama.AccessToken, error) {
	return &sarama.AccessToken{Token: string(token)}, nil
}

// conversation is the SCRAM client from sarama's documentation.
type conversation struct {
	*scram.ClientConversation
	hash scram.HashGeneratorFcn
}

func (c *conversation) Begin(user, password, authzID string) error {
	client, err := c.hash.NewClient(user, password, authzID)
	if err != nil {
		return err
	}
	c.ClientConversation = client.NewConversation()
	return nil
}
