//! The server's side of SCRAM (RFC 5802, RFC 7677): the client proves that it knows a password, and
//! the server that it knows the client's credential. As in Kafka, there is no channel binding, and
//! names and passwords are taken as they are, not normalized.
//!
//! `rsasl` is not used: it rejects the nonce of librdkafka before 2.6.1, reveals to unauthenticated
//! clients which users exist, and brings its own cryptography.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::metadata::credentials::{Credential, random};

/// The first message of a client.
#[derive(Debug)]
pub struct ClientFirst<'a> {
    /// The name of the user.
    pub user: String,
    nonce: &'a str,
    /// `client-first-message-bare`, which both sides sign.
    bare: &'a str,
}

/// An exchange that waits for the client's proof.
#[derive(Debug)]
pub struct Exchange {
    credential: Credential,
    client_nonce: String,
    /// The client's nonce, followed by the server's.
    nonce: String,
    /// Both first messages, as both sides sign them.
    conversation: String,
}

/// Decodes the escapes for `,` and `=` in a name.
fn unescaped(name: &str) -> Option<String> {
    let is_escaped =
        name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    (is_escaped && !name.is_empty()).then(|| name.replace("=2C", ",").replace("=3D", "="))
}

impl<'a> ClientFirst<'a> {
    /// Parses a message. `None` if it is malformed, or its authorization id is another user.
    pub fn read(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        let (acts_as, bare) = message.strip_prefix("n,")?.split_once(',')?;
        let (user, rest) = bare.strip_prefix("n=")?.split_once(",r=")?;
        let user = unescaped(user).filter(|user| !user.contains(char::is_control))?;
        if !acts_as.is_empty() && unescaped(acts_as.strip_prefix("a=")?)? != user {
            return None;
        }
        let nonce = rest.split(',').next().filter(|nonce| !nonce.is_empty())?;
        Some(Self { user, nonce, bare })
    }

    /// Starts an exchange, and returns it with the server's first message. `None` if the system's
    /// random number generator fails.
    pub fn answer(&self, credential: Credential) -> Option<(Exchange, String)> {
        let nonce = format!("{}{}", self.nonce, STANDARD.encode(random::<24>()?));
        let salt = STANDARD.encode(&credential.salt);
        let answer = format!("r={nonce},s={salt},i={}", credential.iterations);
        let conversation = format!("{},{answer}", self.bare);
        Some((
            Exchange { credential, client_nonce: self.nonce.into(), nonce, conversation },
            answer,
        ))
    }
}

impl Exchange {
    /// Verifies the client's final message. Returns the server's, or `None` if the proof is wrong.
    pub fn finish(self, message: &[u8]) -> Option<String> {
        let message = str::from_utf8(message).ok()?;
        let (signed, proof) = message.rsplit_once(",p=")?;
        let (_, nonce) = signed.strip_prefix("c=")?.split_once(",r=")?;
        let nonce = nonce.split(',').next()?;
        // librdkafka before 2.6.1 prepends its own nonce a second time.
        if nonce != self.nonce && nonce.strip_prefix(&*self.client_nonce) != Some(&self.nonce) {
            return None;
        }
        let conversation = format!("{},{signed}", self.conversation);
        let own = self.credential.check(conversation.as_bytes(), &STANDARD.decode(proof).ok()?)?;
        Some(format!("v={}", STANDARD.encode(own)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::credentials::Scram;

    #[test]
    fn the_conversation_of_the_standard_ends_with_both_proofs() {
        // RFC 7677, section 3.
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let first = ClientFirst::read(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let exchange = |nonce: &str| Exchange {
            credential: Credential::with_salt(Scram::Sha256, &salt, 4096, b"pencil"),
            client_nonce: first.nonce.into(),
            nonce: nonce.into(),
            conversation: format!("{},r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096", first.bare),
        };
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let answer = exchange(nonce).finish(last.as_bytes());
        assert_eq!(answer.as_deref(), Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
        assert_eq!(exchange(&nonce[1..]).finish(last.as_bytes()), None);
        assert_eq!(exchange(nonce).finish(last.replace("p=dH", "p=eH").as_bytes()), None);
    }

    #[test]
    fn names_may_have_commas_and_equals_signs_and_no_client_acts_for_another() {
        let user = |message: &str| Some(ClientFirst::read(message.as_bytes())?.user);
        assert_eq!(user("n,,n=a=2Cb=3Dc=3D2C,r=x,more=1").as_deref(), Some("a,b=c=2C"));
        assert_eq!(user("n,a=a=2Cb,n=a=2Cb,r=x").as_deref(), Some("a,b"));
        assert_eq!(user("n,,n=Zoë,r=x").as_deref(), Some("Zoë"));
        let wrong = [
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
        for message in wrong {
            assert_eq!(user(message), None, "{message}");
        }
    }
}
