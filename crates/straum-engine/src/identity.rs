//! The journal id. It seeds every checksum, so that client data or bytes from another journal are
//! never mistaken for this journal's own.

use crc32fast::Hasher;

pub(crate) const JOURNAL_ID_BYTES: usize = 16;

/// A random 16-byte id, chosen when a journal is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalId {
    bytes: [u8; JOURNAL_ID_BYTES],
    crc: u32,
}

impl JournalId {
    /// Creates an id from its bytes.
    pub fn new(bytes: [u8; JOURNAL_ID_BYTES]) -> Self {
        Self { bytes, crc: crc32fast::hash(&bytes) }
    }

    /// Returns the id's bytes.
    pub fn bytes(&self) -> &[u8; JOURNAL_ID_BYTES] {
        &self.bytes
    }

    /// Returns a hasher that is seeded with the id.
    pub(crate) fn hasher(&self) -> Hasher {
        Hasher::new_with_initial(self.crc)
    }

    /// Returns the checksum of the id, followed by `numbers` (8 bytes each) and `bytes`.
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
    fn checksum_covers_id_numbers_and_bytes() {
        let journal_id = JournalId::new([7; JOURNAL_ID_BYTES]);
        let parts =
            [&[7; JOURNAL_ID_BYTES][..], &1_u64.to_le_bytes(), &2_u64.to_le_bytes(), b"bytes"];
        assert_eq!(journal_id.checksum(&[1, 2], b"bytes"), crc32fast::hash(&parts.concat()));
    }
}
