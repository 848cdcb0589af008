//! Mutual authentication of brokers by a secret in the journal, and the MACs of subsequent
//! messages. Only the broker that connects sends messages. Never touches a socket.

use bytes::{Buf, Bytes};
use ring::hmac;
use straum_engine::Engine;
use subtle::ConstantTimeEq;
use uuid::Uuid;

use crate::metadata::registers::LINKS_SECRET;

/// The shared secret, known only to those who can read the journal.
pub type Secret = [u8; 32];

/// The first handshake message: the ids of both brokers, and a nonce.
pub type Hello = [u8; 40];

/// The TLS channel binding. Zeros without TLS.
pub type Binding = [u8; 32];

/// The handshake response: another nonce, and a MAC under the secret.
pub type Answer = [u8; 64];

/// 32 bytes, of which 244 bits are random.
pub fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    for half in bytes.chunks_exact_mut(16) {
        half.copy_from_slice(Uuid::new_v4().as_bytes());
    }
    bytes
}

/// The secret in a journal. `None` before a broker has begun to coordinate groups.
pub fn secret(journal: &Engine) -> Option<Secret> {
    journal.register(LINKS_SECRET)?.1.try_into().ok()
}

/// The values that identify one connection.
struct Connection<'a> {
    hello: &'a [u8],
    random: &'a [u8],
    binding: &'a Binding,
}

/// A MAC under the secret, for one connection. `word` separates domains.
fn code(secret: &Secret, word: &str, connection: &Connection) -> [u8; 32] {
    let Connection { hello, random, binding } = connection;
    sign(&keyed(secret), &[word.as_bytes(), hello, random, *binding])
}

fn keyed(secret: &[u8; 32]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

fn sign(key: &hmac::Key, parts: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    let mut code = [0; 32];
    code.copy_from_slice(context.sign().as_ref());
    code
}

/// Starts the handshake with a broker.
pub fn hello(caller: i32, other: i32) -> Hello {
    let mut hello = [0; 40];
    hello[..4].copy_from_slice(&caller.to_be_bytes());
    hello[4..8].copy_from_slice(&other.to_be_bytes());
    hello[8..].copy_from_slice(&random());
    hello
}

/// Responds to a hello. `None` if it is malformed, or not addressed to `own_id`.
pub fn answer(
    secret: &Secret,
    own_id: i32,
    hello: &[u8],
    binding: &Binding,
) -> Option<(Answer, Link)> {
    let mut ids = <&Hello>::try_from(hello).ok()?.as_slice();
    let (caller, other) = (ids.get_i32(), ids.get_i32());
    if other != own_id {
        return None;
    }
    let random = random();
    let mut answer = [0; 64];
    answer[..32].copy_from_slice(&random);
    let connection = Connection { hello, random: &random, binding };
    answer[32..].copy_from_slice(&code(secret, "answer", &connection));
    Some((answer, Link::new(caller, secret, &connection)))
}

/// Verifies the response to a hello. `None` if it is not from the expected broker.
pub fn check(secret: &Secret, hello: &Hello, answer: &Answer, binding: &Binding) -> Option<Link> {
    let (random, proof) = answer.split_at(32);
    let connection = Connection { hello, random, binding };
    let is_right: bool = code(secret, "answer", &connection).ct_eq(proof).into();
    let caller = hello.as_slice().get_i32();
    is_right.then(|| Link::new(caller, secret, &connection))
}

/// One end of an inter-broker connection. Both ends share a session key and count the messages. A
/// valid MAC also proves that the sender knows the secret.
pub struct Link {
    /// The broker that sends the messages.
    pub caller: i32,
    /// The secret that authenticated the connection.
    pub secret: Secret,
    key: hmac::Key,
    messages: u64,
}

impl Link {
    fn new(caller: i32, secret: &Secret, connection: &Connection) -> Self {
        let key = keyed(&code(secret, "messages", connection));
        Self { caller, secret: *secret, key, messages: 0 }
    }

    /// The MAC that precedes the next message.
    pub fn sign(&mut self, message: &[u8]) -> [u8; 32] {
        let number = self.messages.to_be_bytes();
        self.messages += 1;
        sign(&self.key, &[&number, message])
    }

    /// Verifies and strips the MAC. `None` if this is not the sender's next message: then the
    /// connection must be closed.
    pub fn open(&mut self, signed: &Bytes) -> Option<Bytes> {
        let (proof, message) = signed.split_first_chunk::<32>()?;
        let is_next: bool = self.sign(message).ct_eq(proof).into();
        is_next.then(|| signed.slice(32..))
    }

    /// Whether no message was sent yet. The first one has the sender's address.
    pub fn is_new(&self) -> bool {
        self.messages == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: Secret = [7; 32];

    const NO_TLS: Binding = [0; 32];

    /// Both ends of a link from broker 2 to broker 3.
    fn link() -> [Link; 2] {
        let hello = hello(2, 3);
        let (answer, other) = answer(&SECRET, 3, &hello, &NO_TLS).unwrap();
        [check(&SECRET, &hello, &answer, &NO_TLS).unwrap(), other]
    }

    fn signed(link: &mut Link, message: &[u8]) -> Bytes {
        [&link.sign(message), message].concat().into()
    }

    #[test]
    fn brokers_that_know_the_secret_take_each_others_messages_in_order() {
        let [mut caller, mut other] = link();
        assert_eq!(other.caller, 2);
        for message in ["where I am", "", "news"] {
            let signed = signed(&mut caller, message.as_bytes());
            assert_eq!(other.open(&signed).unwrap(), message);
        }
    }

    #[test]
    fn who_does_not_know_the_secret_is_believed_by_neither() {
        let hello = hello(2, 3);
        let (forged, mut impostor) = answer(&[8; 32], 3, &hello, &NO_TLS).unwrap();
        assert!(check(&SECRET, &hello, &forged, &NO_TLS).is_none());
        let (_, mut other) = answer(&SECRET, 3, &hello, &NO_TLS).unwrap();
        assert!(other.open(&signed(&mut impostor, b"news")).is_none());
        assert!(other.open(&Bytes::from_static(b"news")).is_none());
    }

    /// Somebody between two brokers has two connections, and passes on what each says.
    #[test]
    fn neither_believes_the_other_if_somebody_between_them_ends_their_tls() {
        let hello = hello(2, 3);
        let (answer, _) = answer(&SECRET, 3, &hello, &[1; 32]).unwrap();
        assert!(check(&SECRET, &hello, &answer, &[1; 32]).is_some());
        for other in [[2; 32], NO_TLS] {
            assert!(check(&SECRET, &hello, &answer, &other).is_none());
        }
    }

    #[test]
    fn an_answer_holds_for_one_hello_and_one_broker() {
        let (first, second) = (hello(2, 3), hello(2, 3));
        let (to_first, _) = answer(&SECRET, 3, &first, &NO_TLS).unwrap();
        assert!(check(&SECRET, &second, &to_first, &NO_TLS).is_none());
        assert!(answer(&SECRET, 4, &first, &NO_TLS).is_none());
        assert!(answer(&SECRET, 3, &first[..39], &NO_TLS).is_none());
        for byte in 0..to_first.len() {
            let mut changed = to_first;
            changed[byte] ^= 1;
            assert!(check(&SECRET, &first, &changed, &NO_TLS).is_none(), "byte {byte}");
        }
    }

    #[test]
    fn a_message_that_is_repeated_early_changed_or_of_another_link_is_refused() {
        let [mut caller, mut other] = link();
        let first = signed(&mut caller, b"one");
        assert!(other.open(&first).is_some());
        assert!(other.open(&first).is_none(), "it was repeated");

        let [mut caller, mut other] = link();
        signed(&mut caller, b"one");
        assert!(other.open(&signed(&mut caller, b"two")).is_none(), "one is missing before it");

        let [_, mut other] = link();
        assert!(other.open(&first).is_none(), "it is of another link");

        for byte in 0..first.len() {
            let [mut caller, mut other] = link();
            let mut changed = signed(&mut caller, b"one").to_vec();
            changed[byte] ^= 1;
            assert!(other.open(&changed.into()).is_none(), "byte {byte} was changed");
        }
    }
}
