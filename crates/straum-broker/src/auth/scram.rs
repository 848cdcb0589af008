//! The server side of SCRAM (RFC 5802, RFC 7677). The client proves that it knows the password, and
//! the server proves that it knows the client's credential. As in Kafka, there is no channel
//! binding, and names and passwords are not normalized.
//!
//! `rsasl` is not used: it rejects the nonce of librdkafka before 2.6.1, reveals to unauthenticated
//! clients which users exist, and brings its own cryptography.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use straum_protocol::scram::{ScramCredential, secure_random};

/// The maximum size of a `client-first-message`, in bytes. An exchange keeps four copies of it.
const MAX_FIRST_BYTES: usize = 4 * 1024;

/// The size of the server's part of the nonce, in bytes, before it is encoded.
const SERVER_NONCE_BYTES: usize = 24;

/// A parsed `client-first-message`.
#[derive(Debug)]
pub struct ClientFirstMessage<'a> {
    /// The username.
    pub user: String,
    nonce: &'a str,
    /// `client-first-message-bare`, which both sides sign.
    bare: &'a str,
}

/// A SCRAM exchange that is waiting for the client's proof.
#[derive(Debug)]
pub struct ScramExchange {
    credential: ScramCredential,
    client_nonce: String,
    /// The client's nonce, followed by the server's.
    nonce: String,
    /// The client's and the server's first messages: the start of the `AuthMessage` that both sides
    /// sign.
    auth_message_prefix: String,
}

/// Decodes the escapes for `,` and `=` in a name.
fn unescape_username(name: &str) -> Option<String> {
    let is_escaped =
        name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    (is_escaped && !name.is_empty()).then(|| name.replace("=2C", ",").replace("=3D", "="))
}

impl<'a> ClientFirstMessage<'a> {
    /// Parses a message. Returns `None` if it is malformed, or if the authorization id differs from
    /// the username.
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok().filter(|text| text.len() <= MAX_FIRST_BYTES)?;
        let (authorization_id, bare) = message.strip_prefix("n,")?.split_once(',')?;
        let (user, rest) = bare.strip_prefix("n=")?.split_once(",r=")?;
        let user = unescape_username(user).filter(|user| !user.contains(char::is_control))?;
        if !authorization_id.is_empty()
            && unescape_username(authorization_id.strip_prefix("a=")?)? != user
        {
            return None;
        }
        let nonce = rest.split(',').next().filter(|nonce| !nonce.is_empty())?;
        Some(Self { user, nonce, bare })
    }

    /// Starts an exchange, and returns it with the `server-first-message`. Returns `None` if the
    /// system's random number generator fails.
    pub fn start_exchange(&self, credential: ScramCredential) -> Option<(ScramExchange, String)> {
        let nonce =
            format!("{}{}", self.nonce, STANDARD.encode(secure_random::<SERVER_NONCE_BYTES>()?));
        let salt = STANDARD.encode(&credential.salt);
        let server_first = format!("r={nonce},s={salt},i={}", credential.iterations);
        let auth_message_prefix = format!("{},{server_first}", self.bare);
        let client_nonce = self.nonce.into();
        let exchange = ScramExchange { credential, client_nonce, nonce, auth_message_prefix };
        Some((exchange, server_first))
    }
}

impl ScramExchange {
    /// Verifies the `client-final-message`. Returns the `server-final-message`, or `None` if the
    /// proof is invalid.
    pub fn finish(self, message: &[u8]) -> Option<String> {
        let message = str::from_utf8(message).ok()?;
        let (signed, proof) = message.rsplit_once(",p=")?;
        let (_, nonce) = signed.strip_prefix("c=")?.split_once(",r=")?;
        let nonce = nonce.split(',').next()?;
        // librdkafka before 2.6.1 prepends its own nonce a second time.
        if nonce != self.nonce && nonce.strip_prefix(&*self.client_nonce) != Some(&self.nonce) {
            return None;
        }
        let auth_message = format!("{},{signed}", self.auth_message_prefix);
        let server_signature =
            self.credential.verify_proof(auth_message.as_bytes(), &STANDARD.decode(proof).ok()?)?;
        Some(format!("v={}", STANDARD.encode(server_signature)))
    }
}

#[cfg(test)]
mod tests {
    use straum_protocol::scram::ScramMechanism;

    use super::*;

    #[test]
    fn rfc_7677_example_exchange_succeeds() {
        // RFC 7677, section 3.
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let first = ClientFirstMessage::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let exchange = |nonce: &str| ScramExchange {
            credential: ScramCredential::from_password_and_salt(
                ScramMechanism::Sha256,
                &salt,
                4096,
                b"pencil",
            ),
            client_nonce: first.nonce.into(),
            nonce: nonce.into(),
            auth_message_prefix: format!(
                "{},r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096",
                first.bare
            ),
        };
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let response = exchange(nonce).finish(last.as_bytes());
        assert_eq!(response.as_deref(), Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
        assert_eq!(exchange(&nonce[1..]).finish(last.as_bytes()), None);
        assert_eq!(exchange(nonce).finish(last.replace("p=dH", "p=eH").as_bytes()), None);
    }

    #[test]
    fn parse_unescapes_username_and_rejects_impersonation() {
        let user = |message: &str| Some(ClientFirstMessage::parse(message.as_bytes())?.user);
        assert_eq!(user("n,,n=a=2Cb=3Dc=3D2C,r=x,more=1").as_deref(), Some("a,b=c=2C"));
        assert_eq!(user("n,a=a=2Cb,n=a=2Cb,r=x").as_deref(), Some("a,b"));
        assert_eq!(user("n,,n=Zoë,r=x").as_deref(), Some("Zoë"));
        assert_eq!(user(&format!("n,,n=a,r={}", "x".repeat(MAX_FIRST_BYTES))), None);
        let invalid = [
            "n,a=admin,n=a,r=x",
            "n,a=,n=a,r=x",
            "n,,n=a=b,r=x",
            "n,,n=,r=x",
            "n,,n=a,r=",
            "y,,n=a,r=x",
            "n,,n=a\n,r=x",
            "",
            "n,",
        ];
        for message in invalid {
            assert_eq!(user(message), None, "{message}");
        }
    }
}
