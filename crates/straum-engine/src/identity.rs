//! The identity of a journal: mixed into each of its checksums, so that bytes of a client or of another journal never
//! pass for its own.

use crc32fast::Hasher;

pub(crate) const IDENTITY_BYTES: usize = 16;

/// 16 random bytes that are chosen when a journal is begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    bytes: [u8; IDENTITY_BYTES],
    crc: u32,
}

impl Identity {
    /// An identity of 16 given bytes.
    pub fn new(bytes: [u8; IDENTITY_BYTES]) -> Self {
        Self { bytes, crc: crc32fast::hash(&bytes) }
    }

    /// The 16 bytes.
    pub fn bytes(&self) -> &[u8; IDENTITY_BYTES] {
        &self.bytes
    }

    /// A checksum that begins with the identity.
    pub(crate) fn hasher(&self) -> Hasher {
        Hasher::new_with_initial(self.crc)
    }

    /// The checksum of the identity, then the numbers in 8 bytes each, then the bytes.
    pub(crate) fn checksum(&self, numbers: &[u64], bytes: &[u8]) -> u32 {
        let mut hasher = self.hasher();
        for number in numbers {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(bytes);
        hasher.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_that_of_the_identity_the_numbers_and_the_bytes_end_to_end() {
        let identity = Identity::new([7; IDENTITY_BYTES]);
        let all = [&[7; IDENTITY_BYTES][..], &1_u64.to_le_bytes(), &2_u64.to_le_bytes(), b"bytes"];
        assert_eq!(identity.checksum(&[1, 2], b"bytes"), crc32fast::hash(&all.concat()));
    }
}
