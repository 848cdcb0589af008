// Package auth configures franz-go from the environment that tests/security/auth.sh exports.
package auth

import (
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	. "straum/tests/clients/records"
)

// Options returns the TLS and SASL options, or nil unless SECURITY is set.
func Options() []kgo.Opt {
	files, user, password := os.Getenv("TLS_FILES"), os.Getenv("SASL_USER"), os.Getenv("SASL_PASSWORD")
	if files == "" {
		return nil
	}
	options := []kgo.Opt{kgo.DialTLSConfig(TLS(files))}
	switch os.Getenv("SASL_MECHANISM") {
	case "PLAIN":
		return append(options, kgo.SASL(plain.Auth{User: user, Pass: password}.AsMechanism()))
	case "SCRAM-SHA-256":
		return append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()))
	case "SCRAM-SHA-512":
		return append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()))
	case "OAUTHBEARER":
		token, err := os.ReadFile(files + "/token")
		Must(err)
		return append(options, kgo.SASL(oauth.Auth{Token: string(token)}.AsMechanism()))
	}
	return options
}
