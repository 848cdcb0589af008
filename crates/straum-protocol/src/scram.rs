//! The computations of SCRAM (RFC 5802), which verifies a password without storing it. The broker
//! and the client each add their side of the exchange.

use std::num::NonZeroU32;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use aws_lc_rs::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;

use crate::secret::Secret;

/// The minimum iteration count, as in Kafka. It is also used for passwords from a file.
pub const MIN_ITERATIONS: i32 = 4_096;

/// The maximum iteration count, as in Kafka: clients derive a key for each connection.
pub const MAX_ITERATIONS: i32 = 16_384;

/// The random bytes from which a salt is made. Only the lowest 130 bits are used.
const SALT_SEED_BYTES: usize = 17;

/// The base in which a salt is written.
const SALT_RADIX: u32 = 36;

/// A SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl ScramMechanism {
    /// All mechanisms, the most widely supported first.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns the SASL name of the mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Returns Kafka's code for the mechanism.
    pub fn code(self) -> i8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }

    fn hmac_algorithm(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn pbkdf2_algorithm(self) -> pbkdf2::Algorithm {
        match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        }
    }

    /// Returns the length of a hash, in bytes.
    fn hash_len(self) -> usize {
        self.hmac_algorithm().digest_algorithm().output_len()
    }

    /// Returns the HMAC of a message.
    pub fn sign(self, key: &[u8], message: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.hmac_algorithm(), key), message)
    }
}

/// Returns cryptographically secure random bytes, or `None` if the system's generator fails.
pub fn secure_random<const BYTES: usize>() -> Option<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// Encodes a salt as Kafka's tools do: 130 bits in base 36. A salt then reveals neither how a user
/// was created nor whether the user exists.
pub fn encode_salt(random: [u8; SALT_SEED_BYTES]) -> Vec<u8> {
    let mut number = random;
    number[0] &= 0b11; // Two bits here, and 128 in the other bytes.
    let mut digits = Vec::new();
    while number != [0; SALT_SEED_BYTES] {
        // Long division of the big-endian number yields its lowest digit.
        let mut remainder = 0;
        for byte in &mut number {
            let part = remainder << 8 | u32::from(*byte);
            *byte = u8::try_from(part / SALT_RADIX).unwrap_or_default();
            remainder = part % SALT_RADIX;
        }
        digits.extend(char::from_digit(remainder, SALT_RADIX).map(|digit| digit as u8));
    }
    digits.reverse();
    digits
}

/// The data that the broker stores to verify a password.
#[derive(Clone, Debug)]
pub struct ScramCredential {
    /// The mechanism.
    pub mechanism: ScramMechanism,
    /// The random salt.
    pub salt: Vec<u8>,
    /// The PBKDF2 iteration count.
    pub iterations: u32,
    /// SCRAM's `StoredKey`: the hash of the key with which a client proves that it knows the
    /// password.
    pub stored_key: Secret,
    /// SCRAM's `ServerKey`, with which the broker proves that it knows the credential.
    pub server_key: Secret,
    /// Distinguishes the user from a deleted user of the same name. All of a user's credentials
    /// have the same id, which survives a change of password. The id of an imported user is 0.
    pub user_id: u64,
}

/// What a client computes for the last step of the exchange.
pub struct ScramProof {
    /// SCRAM's `ClientProof`, which the client sends.
    pub client_proof: Vec<u8>,
    /// SCRAM's `ServerSignature`, which the client expects in return.
    pub server_signature: hmac::Tag,
}

/// Returns a new salt, or `None` if the system's random number generator fails.
pub fn random_salt() -> Option<Vec<u8>> {
    secure_random().map(encode_salt)
}

/// Computes SCRAM's `SaltedPassword`, which takes a few milliseconds.
pub fn salt_password(
    mechanism: ScramMechanism,
    salt: &[u8],
    iterations: u32,
    password: &[u8],
) -> Secret {
    let mut salted = Secret::from(&*vec![0; mechanism.hash_len()]);
    let iterations = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    pbkdf2::derive(mechanism.pbkdf2_algorithm(), iterations, salt, password, &mut salted);
    salted
}

fn xor(a: &[u8], b: &[u8]) -> Vec<u8> {
    a.iter().zip(b).map(|(a, b)| a ^ b).collect()
}

impl ScramCredential {
    /// Creates a credential from a password that the client has already salted.
    pub fn new(
        mechanism: ScramMechanism,
        salt: &[u8],
        iterations: u32,
        salted_password: &[u8],
    ) -> Self {
        let client_key = mechanism.sign(salted_password, b"Client Key");
        let algorithm = mechanism.hmac_algorithm().digest_algorithm();
        Self {
            mechanism,
            salt: salt.to_vec(),
            iterations,
            stored_key: digest::digest(algorithm, client_key.as_ref()).as_ref().into(),
            server_key: mechanism.sign(salted_password, b"Server Key").as_ref().into(),
            user_id: 0,
        }
    }

    /// Derives a credential from a password with a random salt, which takes a few milliseconds.
    /// Returns `None` if no salt can be generated.
    pub fn from_password(mechanism: ScramMechanism, password: &[u8]) -> Option<Self> {
        let salt = random_salt()?;
        Some(Self::from_password_and_salt(
            mechanism,
            &salt,
            MIN_ITERATIONS.unsigned_abs(),
            password,
        ))
    }

    /// Derives a credential from a password and a salt, which takes a few milliseconds.
    pub fn from_password_and_salt(
        mechanism: ScramMechanism,
        salt: &[u8],
        iterations: u32,
        password: &[u8],
    ) -> Self {
        Self::new(
            mechanism,
            salt,
            iterations,
            &salt_password(mechanism, salt, iterations, password),
        )
    }

    /// Returns whether a password matches, which takes a few milliseconds.
    pub fn verify_password(&self, password: &[u8]) -> bool {
        let other =
            Self::from_password_and_salt(self.mechanism, &self.salt, self.iterations, password);
        other.stored_key.ct_eq(&self.stored_key).into()
    }

    /// Computes a client's proof for SCRAM's `AuthMessage`, which takes a few milliseconds.
    pub fn prove(
        mechanism: ScramMechanism,
        password: &[u8],
        (salt, iterations): (&[u8], u32),
        auth_message: &[u8],
    ) -> ScramProof {
        let salted = salt_password(mechanism, salt, iterations, password);
        let credential = Self::new(mechanism, salt, iterations, &salted);
        let signature = mechanism.sign(&credential.stored_key, auth_message);
        let client_key = mechanism.sign(&salted, b"Client Key");
        ScramProof {
            client_proof: xor(client_key.as_ref(), signature.as_ref()),
            server_signature: mechanism.sign(&credential.server_key, auth_message),
        }
    }

    /// Verifies a client's proof. Returns the server's signature, or `None` if the proof is wrong.
    pub fn verify_proof(&self, auth_message: &[u8], proof: &[u8]) -> Option<hmac::Tag> {
        let signature = self.mechanism.sign(&self.stored_key, auth_message);
        if proof.len() != signature.as_ref().len() {
            return None;
        }
        let client_key = Secret::from(&*xor(proof, signature.as_ref()));
        let hash = digest::digest(self.mechanism.hmac_algorithm().digest_algorithm(), &client_key);
        let is_valid: bool = hash.as_ref().ct_eq(&self.stored_key).into();
        is_valid.then(|| self.mechanism.sign(&self.server_key, auth_message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salt_format_matches_kafka_tools() {
        assert_eq!(encode_salt([0xFF; 17]), b"1omfro7zwmumr3umxudzyj6scf"); // 2¹³⁰ − 1.
        let number = [2, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
        assert_eq!(encode_salt(number), b"ub86pl9fpmpbs6i2xfs0ifs3z");
    }
}
