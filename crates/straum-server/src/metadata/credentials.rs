//! Credentials of users, by which SCRAM (RFC 5802) checks a password that the server does not know. Each has a register of the
//! journal, so all brokers know it.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use straum::Engine;
use subtle::ConstantTimeEq;

use crate::metadata::registers::{USER_PREFIX, USERS_SECRET};
use crate::metadata::secret::Secret;

/// The fewest iterations of a credential, as in Kafka. It is also the number for users who are given a password in a file.
pub const MIN_ITERATIONS: i32 = 4_096;

/// The most iterations, as in Kafka: clients derive a key for each connection.
pub const MAX_ITERATIONS: i32 = 16_384;

/// A hash function that SCRAM is used with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scram {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Scram {
    /// Both, the one first that more clients have.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// The name of the mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Kafka's number for the mechanism.
    pub fn number(self) -> i8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn pbkdf2(self) -> pbkdf2::Algorithm {
        match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        }
    }

    /// The length of a hash, in bytes.
    pub fn hash_bytes(self) -> usize {
        self.hmac().digest_algorithm().output_len()
    }

    /// The code of a message under a key.
    pub fn sign(self, key: &[u8], message: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.hmac(), key), message)
    }
}

/// Random bytes that nobody can foresee. `None` if the system has none.
pub fn random<const BYTES: usize>() -> Option<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// A salt as Kafka's tools make it: a number of 130 bits, as text with the digits 0 to 9 and a to z. So it does not tell where a user
/// comes from, or whether there is one.
fn salt(random: [u8; 17]) -> Vec<u8> {
    let mut number = random;
    number[0] &= 3;
    let mut digits = Vec::new();
    while number != [0; 17] {
        let mut rest = 0;
        for byte in &mut number {
            let part = rest << 8 | u32::from(*byte);
            *byte = u8::try_from(part / 36).unwrap_or_default();
            rest = part % 36;
        }
        digits.extend(char::from_digit(rest, 36).map(|digit| digit as u8));
    }
    digits.reverse();
    digits
}

/// The server's knowledge of a password, by which it recognizes the password.
#[derive(Clone, Debug)]
pub struct Credential {
    /// The hash function.
    pub scram: Scram,
    /// Random bytes that make equal passwords differ.
    pub salt: Vec<u8>,
    /// The number of times that the password is hashed.
    pub iterations: u32,
    /// The hash of the key by which a client proves that it knows the password.
    stored_key: Secret,
    /// The key by which the server proves that it knows the credential.
    server_key: Secret,
}

/// A credential as its register holds it, in JSON with Base64. Fields may be added; none may change its meaning.
#[derive(Serialize, Deserialize)]
struct StoredCredential {
    salt: String,
    iterations: u32,
    stored_key: String,
    server_key: String,
}

/// The name of the register with a credential.
pub fn register(scram: Scram, user: &str) -> String {
    format!("{USER_PREFIX}{}/{user}", scram.name())
}

/// The password, hashed so many times that guessing takes long.
fn salted(scram: Scram, salt: &[u8], iterations: u32, password: &[u8]) -> Secret {
    let mut salted = Secret::from(&*vec![0; scram.hash_bytes()]);
    let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    pbkdf2::derive(scram.pbkdf2(), iterations, salt, password, &mut salted);
    salted
}

fn xor(a: &[u8], b: &[u8]) -> Vec<u8> {
    a.iter().zip(b).map(|(a, b)| a ^ b).collect()
}

impl Credential {
    /// The credential for a password that the client has hashed already.
    pub fn new(scram: Scram, salt: &[u8], iterations: u32, salted_password: &[u8]) -> Self {
        let client_key = scram.sign(salted_password, b"Client Key");
        let algorithm = scram.hmac().digest_algorithm();
        Self {
            scram,
            salt: salt.to_vec(),
            iterations,
            stored_key: digest::digest(algorithm, client_key.as_ref()).as_ref().into(),
            server_key: scram.sign(salted_password, b"Server Key").as_ref().into(),
        }
    }

    /// A credential for a password. This takes some milliseconds. `None` if the system has no random bytes.
    pub fn of_password(scram: Scram, password: &[u8]) -> Option<Self> {
        let salt = salt(random()?);
        Some(Self::with_salt(scram, &salt, MIN_ITERATIONS.unsigned_abs(), password))
    }

    /// The credential for a password with this salt. This takes some milliseconds.
    pub fn with_salt(scram: Scram, salt: &[u8], iterations: u32, password: &[u8]) -> Self {
        Self::new(scram, salt, iterations, &salted(scram, salt, iterations, password))
    }

    /// A credential for a user who has none. It looks like the others, and all brokers make the same one, so strangers do not learn
    /// whether there is such a user. No password fits.
    pub fn of_nobody(journal: &Engine, scram: Scram, user: &str) -> Self {
        let secret = journal.register(USERS_SECRET).map_or(&[][..], |(_, secret)| secret);
        let bytes = |word: &str| scram.sign(secret, format!("{word} {user}").as_bytes());
        let others = register(scram, "");
        let other =
            journal.registers(&others).next().and_then(|(_, _, value)| Self::read(scram, value));
        let random = bytes("salt").as_ref().first_chunk().copied().unwrap_or_default();
        Self {
            scram,
            salt: salt(random),
            iterations: other.map_or(MIN_ITERATIONS.unsigned_abs(), |other| other.iterations),
            stored_key: bytes("stored").as_ref().into(),
            server_key: bytes("server").as_ref().into(),
        }
    }

    /// A user's credential in a journal.
    pub fn find(journal: &Engine, scram: Scram, user: &str) -> Option<Self> {
        let (_, value) = journal.register(&register(scram, user))?;
        Self::read(scram, value)
    }

    fn read(scram: Scram, value: &[u8]) -> Option<Self> {
        let stored: StoredCredential = serde_json::from_slice(value).ok()?;
        let bytes = |text: &str| STANDARD.decode(text).ok();
        Some(Self {
            scram,
            salt: bytes(&stored.salt)?,
            iterations: stored.iterations,
            stored_key: bytes(&stored.stored_key)?.as_slice().into(),
            server_key: bytes(&stored.server_key)?.as_slice().into(),
        })
    }

    /// The value of its register.
    pub fn stored(&self) -> Vec<u8> {
        let stored = StoredCredential {
            salt: STANDARD.encode(&self.salt),
            iterations: self.iterations,
            stored_key: STANDARD.encode(&*self.stored_key),
            server_key: STANDARD.encode(&*self.server_key),
        };
        serde_json::to_vec(&stored).unwrap_or_default()
    }

    /// Whether this is the password. This takes some milliseconds.
    pub fn is_for(&self, password: &[u8]) -> bool {
        let other = Self::with_salt(self.scram, &self.salt, self.iterations, password);
        other.stored_key.ct_eq(&self.stored_key).into()
    }

    /// The proof for a conversation that a client sends who knows the password. This takes some milliseconds.
    pub fn prove(
        scram: Scram,
        password: &[u8],
        (salt, iterations): (&[u8], u32),
        conversation: &[u8],
    ) -> Vec<u8> {
        let salted = salted(scram, salt, iterations, password);
        let credential = Self::new(scram, salt, iterations, &salted);
        let signature = scram.sign(&credential.stored_key, conversation);
        xor(scram.sign(&salted, b"Client Key").as_ref(), signature.as_ref())
    }

    /// Checks a client's proof for a conversation. Returns the server's own, or `None` if the client does not know the password.
    pub fn check(&self, conversation: &[u8], proof: &[u8]) -> Option<hmac::Tag> {
        let signature = self.scram.sign(&self.stored_key, conversation);
        if proof.len() != signature.as_ref().len() {
            return None;
        }
        let client_key = Secret::from(&*xor(proof, signature.as_ref()));
        let hash = digest::digest(self.scram.hmac().digest_algorithm(), &client_key);
        let is_right: bool = hash.as_ref().ct_eq(&self.stored_key).into();
        is_right.then(|| self.scram.sign(&self.server_key, conversation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_salt_looks_like_those_of_kafkas_tools() {
        assert_eq!(salt([0xFF; 17]), b"1omfro7zwmumr3umxudzyj6scf"); // 2¹³⁰ − 1.
        let number = [2, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        assert_eq!(salt(number), b"ub86pl9fpmpbs6i2xfs0ifs3z");
    }
}
