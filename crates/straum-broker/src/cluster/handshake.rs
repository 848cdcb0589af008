//! Mutual authentication of brokers with a shared secret from the journal, and the MACs on
//! subsequent messages. Only the connecting broker sends messages. This module does no I/O.

use aws_lc_rs::hmac;
use bytes::{Buf, BufMut, Bytes};
use straum_engine::Engine;
use subtle::ConstantTimeEq;
use uuid::Uuid;

use crate::metadata::registers::PEER_SECRET;

/// The shared secret. Knowing it requires read access to the journal.
pub type ClusterSecret = [u8; 32];

/// The size of a nonce, in bytes.
const NONCE_BYTES: usize = 32;

/// The size of a MAC (HMAC-SHA256), in bytes.
pub(super) const MAC_BYTES: usize = 32;

/// The size of an instance id, in bytes.
const ID_BYTES: usize = size_of::<i32>();

/// The first handshake message: the instance ids of the initiator and the responder, and a nonce.
pub type HandshakeHello = [u8; 2 * ID_BYTES + NONCE_BYTES];

/// The TLS channel binding. Zeros without TLS.
pub type ChannelBinding = [u8; 32];

/// The handshake response: another nonce, and a MAC under the secret.
pub type HandshakeResponse = [u8; NONCE_BYTES + MAC_BYTES];

/// Returns 32 bytes, of which 244 bits are random.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    for half in bytes.chunks_exact_mut(16) {
        half.copy_from_slice(Uuid::new_v4().as_bytes());
    }
    bytes
}

/// Returns the secret stored in the journal, or `None` before any broker has become a coordinator.
pub fn read_secret(engine: &Engine) -> Option<ClusterSecret> {
    let (_, secret) = engine.register(PEER_SECRET)?;
    secret.try_into().ok()
}

/// The values that identify one connection.
struct Transcript<'a> {
    hello: &'a [u8],
    nonce: &'a [u8],
    binding: &'a ChannelBinding,
}

/// Computes a MAC of the handshake transcript. `label` provides domain separation.
fn transcript_mac(secret: &ClusterSecret, label: &str, transcript: &Transcript) -> [u8; 32] {
    let Transcript { hello, nonce, binding } = transcript;
    sign(&hmac_key(secret), &[label.as_bytes(), hello, nonce, *binding])
}

fn hmac_key(secret: &[u8; 32]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

fn sign(key: &hmac::Key, parts: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    let mut mac = [0; 32];
    mac.copy_from_slice(context.sign().as_ref());
    mac
}

/// Builds the hello that starts a handshake.
pub fn build_hello(initiator: i32, responder: i32) -> HandshakeHello {
    let mut hello = [0; size_of::<HandshakeHello>()];
    let mut rest = hello.as_mut_slice();
    rest.put_i32(initiator);
    rest.put_i32(responder);
    rest.put_slice(&random_bytes());
    hello
}

/// Responds to a hello. Returns `None` if it is malformed or not addressed to `own_id`.
pub(crate) fn respond_to_hello(
    secret: &ClusterSecret,
    own_id: i32,
    hello: &[u8],
    binding: &ChannelBinding,
) -> Option<(HandshakeResponse, PeerSession)> {
    let mut ids = <&HandshakeHello>::try_from(hello).ok()?.as_slice();
    let initiator = ids.get_i32();
    let responder = ids.get_i32();
    if responder != own_id {
        return None;
    }

    let nonce = random_bytes();
    let transcript = Transcript { hello, nonce: &nonce, binding };
    let mut response = [0; size_of::<HandshakeResponse>()];
    response[..NONCE_BYTES].copy_from_slice(&nonce);
    response[NONCE_BYTES..].copy_from_slice(&transcript_mac(secret, "answer", &transcript));
    Some((response, PeerSession::new(initiator, secret, &transcript)))
}

/// Verifies the response to a hello. Returns `None` if it is not from the expected broker.
pub fn verify_response(
    secret: &ClusterSecret,
    hello: &HandshakeHello,
    response: &HandshakeResponse,
    binding: &ChannelBinding,
) -> Option<PeerSession> {
    let (nonce, proof) = response.split_at(NONCE_BYTES);
    let transcript = Transcript { hello, nonce, binding };
    let is_valid: bool = transcript_mac(secret, "answer", &transcript).ct_eq(proof).into();
    let initiator = hello.as_slice().get_i32();
    is_valid.then(|| PeerSession::new(initiator, secret, &transcript))
}

/// One end of an inter-broker connection. Both ends derive the same session key and count the
/// messages. A valid MAC also proves that the sender knows the secret.
pub struct PeerSession {
    /// The instance id of the broker that connected and sends the messages.
    pub(crate) initiator: i32,
    /// The secret that authenticated the connection.
    pub(crate) secret: ClusterSecret,
    key: hmac::Key,
    sequence: u64,
}

impl PeerSession {
    fn new(initiator: i32, secret: &ClusterSecret, transcript: &Transcript) -> Self {
        let key = hmac_key(&transcript_mac(secret, "messages", transcript));
        Self { initiator, secret: *secret, key, sequence: 0 }
    }

    /// Returns the MAC that precedes the next message.
    pub fn sign(&mut self, message: &[u8]) -> [u8; 32] {
        let number = self.sequence.to_be_bytes();
        self.sequence += 1;
        sign(&self.key, &[&number, message])
    }

    /// Verifies and strips the MAC. Returns `None` if this is not the sender's next message, in
    /// which case the connection must be closed.
    pub(crate) fn verify(&mut self, signed: &Bytes) -> Option<Bytes> {
        let (proof, message) = signed.split_first_chunk::<MAC_BYTES>()?;
        let is_next: bool = self.sign(message).ct_eq(proof).into();
        is_next.then(|| signed.slice(MAC_BYTES..))
    }

    /// Returns whether no message has been sent yet. The first message is the sender's address, or
    /// a delegation to a console user.
    pub(crate) fn is_first_message(&self) -> bool {
        self.sequence == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: ClusterSecret = [7; 32];

    const NO_TLS: ChannelBinding = [0; 32];

    /// Returns both ends of a session from broker 2 to broker 3.
    fn session_pair() -> [PeerSession; 2] {
        let hello = build_hello(2, 3);
        let (response, responder) = respond_to_hello(&SECRET, 3, &hello, &NO_TLS).unwrap();
        [verify_response(&SECRET, &hello, &response, &NO_TLS).unwrap(), responder]
    }

    fn signed_message(session: &mut PeerSession, message: &[u8]) -> Bytes {
        [&session.sign(message), message].concat().into()
    }

    #[test]
    fn authenticated_messages_are_accepted_in_order() {
        let [mut initiator, mut responder] = session_pair();
        assert_eq!(responder.initiator, 2);
        for message in ["address", "", "entry"] {
            let signed = signed_message(&mut initiator, message.as_bytes());
            assert_eq!(responder.verify(&signed).unwrap(), message);
        }
    }

    #[test]
    fn wrong_secret_is_rejected_by_both_sides() {
        let hello = build_hello(2, 3);
        let (forged, mut impostor) = respond_to_hello(&[8; 32], 3, &hello, &NO_TLS).unwrap();
        assert!(verify_response(&SECRET, &hello, &forged, &NO_TLS).is_none());
        let (_, mut responder) = respond_to_hello(&SECRET, 3, &hello, &NO_TLS).unwrap();
        assert!(responder.verify(&signed_message(&mut impostor, b"entry")).is_none());
        assert!(responder.verify(&Bytes::from_static(b"entry")).is_none());
    }

    /// A man in the middle terminates TLS and relays the handshake between two connections.
    #[test]
    fn channel_binding_detects_man_in_the_middle() {
        let hello = build_hello(2, 3);
        let (response, _) = respond_to_hello(&SECRET, 3, &hello, &[1; 32]).unwrap();
        assert!(verify_response(&SECRET, &hello, &response, &[1; 32]).is_some());
        for binding in [[2; 32], NO_TLS] {
            assert!(verify_response(&SECRET, &hello, &response, &binding).is_none());
        }
    }

    #[test]
    fn response_is_bound_to_hello_and_broker() {
        let first = build_hello(2, 3);
        let second = build_hello(2, 3);
        let (to_first, _) = respond_to_hello(&SECRET, 3, &first, &NO_TLS).unwrap();
        assert!(verify_response(&SECRET, &second, &to_first, &NO_TLS).is_none());
        assert!(respond_to_hello(&SECRET, 4, &first, &NO_TLS).is_none());
        assert!(respond_to_hello(&SECRET, 3, &first[..39], &NO_TLS).is_none());
        for byte in 0..to_first.len() {
            let mut changed = to_first;
            changed[byte] ^= 1;
            assert!(verify_response(&SECRET, &first, &changed, &NO_TLS).is_none(), "byte {byte}");
        }
    }

    #[test]
    fn replayed_reordered_tampered_or_foreign_message_is_rejected() {
        let [mut initiator, mut responder] = session_pair();
        let first = signed_message(&mut initiator, b"one");
        assert!(responder.verify(&first).is_some());
        assert!(responder.verify(&first).is_none(), "replayed message");

        let [mut initiator, mut responder] = session_pair();
        signed_message(&mut initiator, b"one");
        assert!(
            responder.verify(&signed_message(&mut initiator, b"two")).is_none(),
            "skipped message"
        );

        let [_, mut responder] = session_pair();
        assert!(responder.verify(&first).is_none(), "message from another session");

        for byte in 0..first.len() {
            let [mut initiator, mut responder] = session_pair();
            let mut changed = signed_message(&mut initiator, b"one").to_vec();
            changed[byte] ^= 1;
            assert!(responder.verify(&changed.into()).is_none(), "byte {byte} was changed");
        }
    }

    #[test]
    fn handshake_and_macs_are_stable_across_releases() {
        use base64::prelude::{BASE64_STANDARD, Engine as _};
        let mut hello = build_hello(2, 3);
        hello[8..].fill(1); // The nonce.
        let proof = BASE64_STANDARD.decode("PA0qLwuGNgOZZ/obTlqABXMr5jOqz9bCPUvo34UEIAA=").unwrap();
        let response = [vec![2; 32], proof].concat().try_into().unwrap();
        let mut session = verify_response(&SECRET, &hello, &response, &[3; 32]).unwrap();
        session.sign(b"first");
        let mac = BASE64_STANDARD.encode(session.sign(b"second"));
        assert_eq!(mac, "XaFy1/+Sj64zFg1On88oy1VjVurT1de1PDYpvPJPqlo=");
    }
}
