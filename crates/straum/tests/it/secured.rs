//! A server with TLS and logins, as its operator and its clients see it.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kafka_protocol::messages::AlterUserScramCredentialsRequest;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use straum::metadata::credentials::Scram;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::{Client, text};
use crate::logins::{ALICE, ScramClient, handshake, is_served, token};
use crate::process::free_port;
use crate::tls::Authority;
use crate::tokens::{Issuer, claims, log_in};

const PASSWORD: &str = "correct-horse";
const WRONG_PASSWORD: &str = "battery-staple";
const SALTED_PASSWORD: &str = "this is a salted password of bob"; // 32 bytes.

/// A server with a user `alice`, and all that its clients need to know.
struct Secured {
    folder: TempDir,
    authority: Authority,
    issuer: Issuer,
    child: Child,
    port: u16,
    monitor: u16,
}

impl Secured {
    async fn start() -> Self {
        let (folder, authority, issuer) =
            (TempDir::new().unwrap(), Authority::new(), Issuer::new());
        authority.serve(folder.path(), false); // Which writes its files.
        let path = |name: &str| folder.path().join(name);
        fs::write(path("users"), format!("alice:{PASSWORD}\n")).unwrap();
        fs::write(path("keys"), issuer.keys()).unwrap();
        let (port, monitor) = (free_port(), free_port());
        let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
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
            ("monitor", format!("127.0.0.1:{monitor}")),
            ("log-level", "debug".into()),
        ];
        command.args(arguments.map(|(name, value)| format!("--{name}={value}")));
        let log = fs::File::create(path("log")).unwrap();
        let mut child = command.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        while TcpStream::connect(("127.0.0.1", monitor)).await.is_err() {
            assert_eq!(
                child.try_wait().unwrap(),
                None,
                "{}",
                fs::read_to_string(path("log")).unwrap()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Self { folder, authority, issuer, child, port, monitor }
    }

    async fn client(&self) -> Client {
        let address = SocketAddr::from(([127, 0, 0, 1], self.port));
        Client::on(self.authority.connect(address, None).await)
    }

    /// The report of `doctor` for a client with these settings.
    fn examine(&self, address: &str, settings: &str) -> (bool, String) {
        let path = self.folder.path().join("client.properties");
        fs::write(&path, settings).unwrap();
        let mut doctor = Command::new(env!("CARGO_BIN_EXE_straum"));
        let output =
            doctor.args(["doctor", address, "--command-config"]).arg(path).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }
}

impl Drop for Secured {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

#[tokio::test]
async fn no_password_no_token_and_no_key_is_in_the_log_or_the_metrics() {
    let secured = Secured::start().await;
    for scram in Scram::ALL {
        for (password, error) in [(PASSWORD, 0), (WRONG_PASSWORD, 58)] {
            let mut client = secured.client().await;
            let welcome = ScramClient { scram, password, ..ALICE }.log_in(&mut client).await;
            assert_eq!(welcome.error_code, error);
        }
    }
    for (password, is_right) in [(PASSWORD, true), (WRONG_PASSWORD, false)] {
        let mut client = secured.client().await;
        client.ask(&handshake("PLAIN"), 1).await;
        client.ask(&token(format!("\0alice\0{password}")), 1).await;
        assert_eq!(is_served(&mut client).await, is_right);
    }
    let right = secured.issuer.token(&claims("carol"));
    let wrong = Issuer::new().token(&claims("carol"));
    for (jwt, error) in [(&right, 0), (&wrong, 58)] {
        assert_eq!(log_in(&mut secured.client().await, jwt).await.0, error);
    }
    let mut client = secured.client().await;
    assert_eq!(log_in(&mut client, &right).await.0, 0);
    let bob = ScramCredentialUpsertion::default().with_name(text("bob")).with_mechanism(1);
    let bob = bob.with_iterations(4_096).with_salt(b"salt".as_slice().into());
    let bob = bob.with_salted_password(SALTED_PASSWORD.into());
    let made = AlterUserScramCredentialsRequest::default().with_upsertions(vec![bob]);
    assert_eq!(client.ask(&made, 0).await.results[0].error_code, 0);

    let mut monitor = TcpStream::connect(("127.0.0.1", secured.monitor)).await.unwrap();
    monitor.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut told = String::new();
    monitor.read_to_string(&mut told).await.unwrap();
    assert!(told.contains(r#"straum_logins_total{outcome="Failed"} 4"#), "{told}");
    told += &fs::read_to_string(secured.folder.path().join("log")).unwrap();
    assert!(told.contains(r#"there is no user "alice", or the password is another one"#), "{told}");
    let key = fs::read_to_string(secured.folder.path().join("key")).unwrap();
    let signature = |jwt: &str| jwt.rsplit_once('.').unwrap().1.to_owned();
    let secrets = [signature(&right), signature(&wrong), key.lines().nth(1).unwrap().to_owned()];
    let passwords = [PASSWORD, WRONG_PASSWORD, SALTED_PASSWORD].map(str::to_owned);
    for secret in secrets.iter().chain(&passwords) {
        assert!(!told.contains(secret), "{secret} is in {told}");
    }
}

#[tokio::test]
async fn the_doctor_says_in_a_line_what_is_wrong_with_a_clients_settings() {
    let secured = Secured::start().await;
    let ca = secured.folder.path().join("ca");
    let settings = format!(
        "security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={}\nsasl.mechanism=SCRAM-SHA-512\n\
         sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\\n  username=\"alice\" \
         password=\"{PASSWORD}\";\n",
        ca.display()
    );
    let address = format!("localhost:{}", secured.port);
    let (is_well, told) = secured.examine(&address, &settings);
    assert!(is_well && told.contains("alice can log in by SCRAM-SHA-512"), "{told}");
    let other = Authority::new();
    let elsewhere = TempDir::new().unwrap();
    other.serve(elsewhere.path(), false);
    let other = elsewhere.path().join("ca");
    let wrong = [
        ("localhost", PASSWORD, WRONG_PASSWORD, "the login fails"),
        (
            "localhost",
            "SCRAM-SHA-512",
            "GSSAPI",
            "but SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, OAUTHBEARER",
        ),
        (
            "localhost",
            &ca.display().to_string(),
            &other.display().to_string(),
            "has signed its certificate",
        ),
        ("localhost", "SASL_SSL", "SASL_PLAINTEXT", "SASL_SSL?"),
        ("localhost", "username", "user", "sasl.jaas.config has no username"),
        ("127.0.0.1", "", "", "its certificate is not for 127.0.0.1"),
    ];
    for (host, from, to, reason) in wrong {
        let address = format!("{host}:{}", secured.port);
        let (is_well, told) = secured.examine(&address, &settings.replace(from, to));
        let faults = told.lines().filter(|line| line.starts_with('✗')).count();
        assert!(!is_well && faults == 1 && told.contains(reason), "{reason}: {told}");
    }
}
