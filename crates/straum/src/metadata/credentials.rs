//! SCRAM credentials (RFC 5802), which verify a password without storing it. Each is a register of
//! the journal, so all brokers have it.

use std::num::NonZeroU32;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use straum_engine::RegisterVersion;
use subtle::ConstantTimeEq;

use crate::metadata::registers::{USER_PREFIX, USERS_SECRET, UnreadableRegister, to_json};
use crate::metadata::secret::Secret;

/// The minimum iteration count, as in Kafka. It is also used for passwords from a file.
pub const MIN_ITERATIONS: i32 = 4_096;

/// The maximum iteration count, as in Kafka: clients derive a key for each connection.
pub const MAX_ITERATIONS: i32 = 16_384;

/// A SCRAM mechanism, by its hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scram {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Scram {
    /// Both, the more widely supported one first.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// The name of the mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Kafka's code for the mechanism.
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

    /// The HMAC of a message.
    pub fn sign(self, key: &[u8], message: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.hmac(), key), message)
    }
}

/// Cryptographically secure random bytes. `None` if the system's generator fails.
pub fn random<const BYTES: usize>() -> Option<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// A salt as Kafka's tools generate it: 130 bits in base 36. So it reveals neither how a user was
/// created nor whether it exists.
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

/// The data that the server stores to verify a password.
#[derive(Clone, Debug)]
pub struct Credential {
    /// The hash function.
    pub scram: Scram,
    /// The random salt.
    pub salt: Vec<u8>,
    /// The PBKDF2 iteration count.
    pub iterations: u32,
    /// The hash of the key by which a client proves that it knows the password.
    stored_key: Secret,
    /// The key by which the server proves that it knows the credential.
    server_key: Secret,
}

/// A credential as its register holds it, in JSON with Base64. Fields may be added; none may change
/// its meaning.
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

/// The users that have SCRAM credentials.
#[derive(Clone, Debug, Default)]
pub struct Users {
    /// For each mechanism of [`Scram::ALL`], the credentials by user name, with their versions.
    credentials: [RedBlackTreeMapSync<Box<str>, (RegisterVersion, Credential)>; 2],
    secret: Option<Arc<Secret>>,
}

impl Users {
    /// Applies a change of a credential's register or of [`USERS_SECRET`].
    pub(super) fn update(
        &mut self,
        register: &str,
        stored: Option<(RegisterVersion, &[u8])>,
    ) -> Result<(), UnreadableRegister> {
        if register == USERS_SECRET {
            self.secret = stored.map(|(_, secret)| Arc::new(secret.into()));
            return Ok(());
        }
        let unreadable = || UnreadableRegister::new(register, &"it is not a SCRAM credential");
        let (mechanism, user) =
            register[USER_PREFIX.len()..].split_once('/').ok_or_else(unreadable)?;
        let scram =
            Scram::ALL.into_iter().find(|it| it.name() == mechanism).ok_or_else(unreadable)?;
        let credentials = &mut self.credentials[scram as usize];
        match stored {
            Some((version, value)) => {
                let credential = Credential::read(scram, value).ok_or_else(unreadable)?;
                credentials.insert_mut(user.into(), (version, credential));
            }
            None => _ = credentials.remove_mut(user),
        }
        Ok(())
    }

    /// A user's credential for a mechanism.
    pub fn credential(&self, scram: Scram, user: &str) -> Option<&Credential> {
        self.credentials[scram as usize].get(user).map(|(_, credential)| credential)
    }

    /// The version of a credential's register; 0 if there is no such credential.
    pub fn version(&self, scram: Scram, user: &str) -> RegisterVersion {
        self.credentials[scram as usize].get(user).map_or(0, |(version, _)| *version)
    }

    /// Whether a user has any credential.
    pub fn contains(&self, user: &str) -> bool {
        self.credentials.iter().any(|credentials| credentials.contains_key(user))
    }

    /// The user names, once for each credential.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.credentials.iter().flat_map(|credentials| credentials.keys().map(|name| &**name))
    }

    /// A credential for an unknown user, which no password matches. It resembles real ones and is
    /// the same at every broker, so authentication does not reveal whether a user exists.
    pub fn fake_credential(&self, scram: Scram, user: &str) -> Credential {
        let secret = self.secret.as_deref().map_or(&[][..], |secret| secret);
        let bytes = |word: &str| scram.sign(secret, format!("{word} {user}").as_bytes());
        let real = self.credentials[scram as usize].values().next();
        let random = bytes("salt").as_ref().first_chunk().copied().unwrap_or_default();
        Credential {
            scram,
            salt: salt(random),
            iterations: real.map_or(MIN_ITERATIONS.unsigned_abs(), |(_, real)| real.iterations),
            stored_key: bytes("stored").as_ref().into(),
            server_key: bytes("server").as_ref().into(),
        }
    }
}

/// SCRAM's `SaltedPassword`, derived with PBKDF2.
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
    /// The credential for a password that the client has already salted.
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

    /// A credential for a password. This takes milliseconds. `None` if no salt can be generated.
    pub fn of_password(scram: Scram, password: &[u8]) -> Option<Self> {
        let salt = salt(random()?);
        Some(Self::with_salt(scram, &salt, MIN_ITERATIONS.unsigned_abs(), password))
    }

    /// The credential for a password with this salt. This takes some milliseconds.
    pub fn with_salt(scram: Scram, salt: &[u8], iterations: u32, password: &[u8]) -> Self {
        Self::new(scram, salt, iterations, &salted(scram, salt, iterations, password))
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
        to_json(&stored).into_bytes()
    }

    /// Whether this is the password. This takes some milliseconds.
    pub fn is_for(&self, password: &[u8]) -> bool {
        let other = Self::with_salt(self.scram, &self.salt, self.iterations, password);
        other.stored_key.ct_eq(&self.stored_key).into()
    }

    /// SCRAM's `ClientProof` for a conversation. This takes some milliseconds.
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

    /// Verifies a client's proof. Returns the server's signature, or `None` if the proof is wrong.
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
