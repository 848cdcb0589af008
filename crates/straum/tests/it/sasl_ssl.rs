//! End-to-end tests of a broker process with a `SASL_SSL` listener.

use std::fs;
use std::net::SocketAddr;

use kafka_protocol::messages::AlterUserScramCredentialsRequest;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use straum_protocol::scram::ScramMechanism;
use tempfile::TempDir;

use crate::authentication::{ALICE, ScramClient};
use crate::broker_process::{BrokerProcess, READY, free_port, serve_command, straum_command};
use crate::common::{Client, str_bytes};
use crate::oauth::{TokenIssuer, claims};
use crate::tls::CertificateAuthority;

const PASSWORD: &str = "correct-horse";
const WRONG_PASSWORD: &str = "battery-staple";
const SALTED_PASSWORD: &str = "this is a salted password of bob"; // 32 bytes.

/// A `SASL_SSL` broker process with the user `alice`, and everything its clients need to connect.
struct SaslSslBroker {
    process: BrokerProcess,
    dir: TempDir,
    authority: CertificateAuthority,
    issuer: TokenIssuer,
}

impl SaslSslBroker {
    fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let authority = CertificateAuthority::new();
        let issuer = TokenIssuer::new();
        authority.create_server_acceptor(dir.path(), false); // Writes the certificate files.
        let path = |name: &str| dir.path().join(name);
        fs::write(path("users"), format!("alice:{PASSWORD}\n")).unwrap();
        fs::write(path("keys"), issuer.jwks()).unwrap();
        let port = free_port();
        let mut command = serve_command();
        let arguments = [
            ("data-dir", path("data").display().to_string()),
            ("listen", format!("SASL_SSL://localhost:{port}")),
            ("advertise", format!("localhost:{port}")),
            ("tls-certificate", path("certificate").display().to_string()),
            ("tls-key", path("key").display().to_string()),
            ("users", path("users").display().to_string()),
            ("super-user", "carol".into()),
            ("oauth-keys", path("keys").display().to_string()),
            ("oauth-issuer", "idp".into()),
            ("oauth-audience", "kafka".into()),
            ("monitor", "127.0.0.1:0".into()),
            ("log-level", "debug".into()),
        ];
        command.args(arguments.map(|(name, value)| format!("--{name}={value}")));
        let mut process = BrokerProcess::spawn(&mut command, port);
        process.wait_for_log(READY);
        Self { process, dir, authority, issuer }
    }

    async fn client(&self) -> Client {
        let address = SocketAddr::from(([127, 0, 0, 1], self.process.port));
        Client::from_stream(self.authority.connect(address, None).await)
    }

    /// Runs `straum doctor` with these client properties. Returns whether it succeeded, and its
    /// report.
    fn run_doctor(&self, address: &str, settings: &str) -> (bool, String) {
        let path = self.dir.path().join("client.properties");
        fs::write(&path, settings).unwrap();
        let mut doctor = straum_command();
        let output =
            doctor.args(["doctor", address, "--command-config"]).arg(path).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }
}

#[tokio::test]
async fn secrets_never_appear_in_log_or_metrics() {
    let broker = SaslSslBroker::start();
    for mechanism in ScramMechanism::ALL {
        for (password, error) in [(PASSWORD, 0), (WRONG_PASSWORD, 58)] {
            let mut client = broker.client().await;
            let response =
                ScramClient { mechanism, password, ..ALICE }.authenticate(&mut client).await;
            assert_eq!(response.error_code, error);
        }
    }
    for (password, is_correct) in [(PASSWORD, true), (WRONG_PASSWORD, false)] {
        let mut client = broker.client().await;
        client.sasl_handshake("PLAIN").await;
        client.sasl_authenticate(format!("\0alice\0{password}")).await;
        assert_eq!(client.can_send_requests().await, is_correct);
    }
    let valid_jwt = broker.issuer.issue_token(&claims("carol"));
    let forged_jwt = TokenIssuer::new().issue_token(&claims("carol"));
    for (jwt, error) in [(&valid_jwt, 0), (&forged_jwt, 58)] {
        assert_eq!(broker.client().await.authenticate_with_token(jwt).await.error_code, error);
    }
    let mut client = broker.client().await;
    assert_eq!(client.authenticate_with_token(&valid_jwt).await.error_code, 0);
    let bob = ScramCredentialUpsertion::default().with_name(str_bytes("bob")).with_mechanism(1);
    let bob = bob.with_iterations(4_096).with_salt(b"salt".as_slice().into());
    let bob = bob.with_salted_password(SALTED_PASSWORD.into());
    let create_bob = AlterUserScramCredentialsRequest::default().with_upsertions(vec![bob]);
    assert_eq!(client.call(&create_bob, 0).await.results[0].error_code, 0);

    let mut output = broker.process.http_get("/metrics");
    assert!(output.contains(r#"straum_authentications_total{outcome="Failed"} 4"#), "{output}");
    output += &broker.process.log();
    let failure = r#"principal="User:alice" host="127.0.0.1" operation="Authenticate" resource="Mechanism:PLAIN" outcome="FAILED" details="unknown user or wrong password for \"alice\"""#;
    assert!(output.contains(failure), "{output}");
    let key = fs::read_to_string(broker.dir.path().join("key")).unwrap();
    let signature = |jwt: &str| jwt.rsplit_once('.').unwrap().1.to_owned();
    let secrets =
        [signature(&valid_jwt), signature(&forged_jwt), key.lines().nth(1).unwrap().to_owned()];
    let passwords = [PASSWORD, WRONG_PASSWORD, SALTED_PASSWORD].map(str::to_owned);
    for secret in secrets.iter().chain(&passwords) {
        assert!(!output.contains(secret), "{secret} is in {output}");
    }
}

#[test]
fn doctor_reports_each_client_misconfiguration_in_one_line() {
    let broker = SaslSslBroker::start();
    let ca = broker.dir.path().join("ca");
    let settings = format!(
        "security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={}\nsasl.mechanism=SCRAM-SHA-512\n\
         sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\\n  username=\"alice\" \
         password=\"{PASSWORD}\";\n",
        ca.display()
    );
    let address = format!("localhost:{}", broker.process.port);
    let (succeeded, report) = broker.run_doctor(&address, &settings);
    assert!(succeeded && report.contains("authenticated as alice with SCRAM-SHA-512"), "{report}");
    let other_authority = CertificateAuthority::new();
    let other_dir = TempDir::new().unwrap();
    other_authority.create_server_acceptor(other_dir.path(), false);
    let other_ca = other_dir.path().join("ca");
    let misconfigurations = [
        ("localhost", PASSWORD, WRONG_PASSWORD, "rejected the credentials"),
        (
            "localhost",
            "SCRAM-SHA-512",
            "GSSAPI",
            "it offers SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, OAUTHBEARER",
        ),
        (
            "localhost",
            &ca.display().to_string(),
            &other_ca.display().to_string(),
            "is not signed by any CA",
        ),
        ("localhost", "SASL_SSL", "SASL_PLAINTEXT", "SSL or SASL_SSL"),
        ("localhost", "username", "user", "set username in sasl.jaas.config"),
        ("127.0.0.1", "", "", "certificate is not valid for 127.0.0.1"),
    ];
    for (host, from, to, reason) in misconfigurations {
        let address = format!("{host}:{}", broker.process.port);
        let (succeeded, report) = broker.run_doctor(&address, &settings.replace(from, to));
        let failures = report.lines().filter(|line| line.starts_with('✗')).count();
        assert!(!succeeded && failures == 1 && report.contains(reason), "{reason}: {report}");
    }
}
