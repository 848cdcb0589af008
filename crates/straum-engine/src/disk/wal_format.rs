//! The encoding of WAL segments. See `internals/formats.md`.
//!
//! All numbers are little-endian.
//!
//! ```text
//! segment = header entry* zero*
//! header  = magic (8) version (4) segment size (4) journal id (16) first position (8)
//!           created at (8) zero (12) crc (4)
//! entry   = body length (4) crc (4) position (8) time (8) body
//! body    = predecessor command+
//! ```

use std::ops::RangeInclusive;

use crc32fast::Hasher;

use crate::bytes::ByteReader;
use crate::files::header::{
    CRC_BYTES, HeaderError, SEGMENT_HEADER_BYTES, encode_header, validate_header,
};
use crate::identity::{JOURNAL_ID_BYTES, JournalId};
use crate::offset::Position;
use crate::predecessor::Predecessor;

/// The first bytes of every segment.
const MAGIC: [u8; 8] = *b"STRAUMW\n";

// The layout of an entry's header, which starts with the length of its body.
pub(crate) const ENTRY_CRC_POS: usize = size_of::<u32>();
const ENTRY_POSITION_POS: usize = ENTRY_CRC_POS + CRC_BYTES;
const ENTRY_TIME_POS: usize = ENTRY_POSITION_POS + size_of::<Position>();
pub(crate) const ENTRY_HEADER_BYTES: usize = ENTRY_TIME_POS + size_of::<u64>();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalSegmentHeader {
    pub(crate) journal_id: JournalId,
    pub(crate) first_position: Position,
    /// The size of the segment, including this header. A shorter file has been truncated.
    pub(crate) size_bytes: u32,
    /// The creation time, in Unix milliseconds. No entry in the segment is older.
    pub(crate) created_at_ms: u64,
}

impl WalSegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let fields: [&[u8]; _] = [
            &self.size_bytes.to_le_bytes(),
            self.journal_id.bytes(),
            &self.first_position.to_le_bytes(),
            &self.created_at_ms.to_le_bytes(),
        ];
        encode_header(MAGIC, &fields)
    }

    /// # Errors
    /// Returns [`HeaderError`] if the header is corrupt or has an unsupported version.
    pub(crate) fn decode(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Result<Self, HeaderError> {
        let mut reader = validate_header(bytes, MAGIC)?;
        let mut decode_fields = || {
            Some(Self {
                size_bytes: reader.u32()?,
                journal_id: JournalId::new(reader.array::<JOURNAL_ID_BYTES>()?),
                first_position: reader.u64()?,
                created_at_ms: reader.u64()?,
            })
        };
        decode_fields().ok_or(HeaderError::Corrupt)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalEntry<'a> {
    pub(crate) position: Position,
    /// The time at which the entry's commands were applied, in Unix milliseconds.
    pub(crate) time_ms: u64,
    pub(crate) checksum: u32,
    pub(crate) predecessor: Predecessor<'a>,
    /// The encoded commands.
    pub(crate) commands: &'a [u8],
    /// The size of the whole entry, including its header.
    pub(crate) size_bytes: usize,
}

/// Fills in the entry header, which occupies the first [`ENTRY_HEADER_BYTES`] of `entry`.
/// Returns the entry's checksum.
#[expect(clippy::cast_possible_truncation, reason = "an entry fits into a segment")]
pub(crate) fn write_entry_header(
    entry: &mut [u8],
    journal_id: &JournalId,
    position: Position,
    time_ms: u64,
) -> u32 {
    let length = (entry.len() - ENTRY_HEADER_BYTES) as u32;
    entry[..ENTRY_CRC_POS].copy_from_slice(&length.to_le_bytes());
    entry[ENTRY_POSITION_POS..ENTRY_TIME_POS].copy_from_slice(&position.to_le_bytes());
    entry[ENTRY_TIME_POS..ENTRY_HEADER_BYTES].copy_from_slice(&time_ms.to_le_bytes());
    let crc = entry_crc(journal_id, length, &entry[ENTRY_POSITION_POS..]);
    entry[ENTRY_CRC_POS..ENTRY_POSITION_POS].copy_from_slice(&crc.to_le_bytes());
    crc
}

/// Decodes the entry at the start of `bytes`, regardless of its position. Returns `None` if it is
/// incomplete or corrupt.
pub(crate) fn read_entry<'a>(bytes: &'a [u8], journal_id: &JournalId) -> Option<WalEntry<'a>> {
    let mut reader = ByteReader(bytes);
    let length = reader.u32()?;
    let crc = reader.u32()?;
    let end = ENTRY_HEADER_BYTES.checked_add(usize::try_from(length).ok()?)?;
    let checksummed = bytes.get(ENTRY_POSITION_POS..end)?;
    let position = reader.u64()?;
    let time_ms = reader.u64()?;
    let mut body = ByteReader(bytes.get(ENTRY_HEADER_BYTES..end)?);
    let predecessor = Predecessor::decode(&mut body)?;
    let entry = WalEntry {
        position,
        time_ms,
        checksum: crc,
        predecessor,
        commands: body.remaining(),
        size_bytes: end,
    };
    let is_intact = crc == entry_crc(journal_id, length, checksummed);
    is_intact.then_some(entry)
}

/// Computes an entry's checksum over the journal id, the body length, and everything after the
/// checksum field.
fn entry_crc(journal_id: &JournalId, length: u32, rest: &[u8]) -> u32 {
    let mut hasher = journal_id.hasher();
    hasher.update(&length.to_le_bytes());
    hasher.update(rest);
    hasher.finalize()
}

/// The checksums of a buffer's prefixes. The checksum of any range follows from them in constant
/// time.
pub(super) struct PrefixChecksums<'a> {
    bytes: &'a [u8],
    /// The checksums of the first 0, 1, 2, … blocks, as far as they have been needed.
    by_blocks: Vec<u32>,
}

impl<'a> PrefixChecksums<'a> {
    const BLOCK_BYTES: usize = 256;

    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, by_blocks: vec![0] }
    }

    /// Returns whether an entry with one of `positions` and a correct checksum starts at `pos`.
    pub(super) fn has_entry_at(
        &mut self,
        pos: usize,
        positions: RangeInclusive<Position>,
        journal_id: &JournalId,
    ) -> bool {
        let mut header = ByteReader(&self.bytes[pos..]);
        let (Some(length), Some(crc), Some(position)) = (header.u32(), header.u32(), header.u64())
        else {
            return false;
        };
        let start = pos + ENTRY_POSITION_POS;
        let end = pos + ENTRY_HEADER_BYTES + length as usize;
        if length == 0 || end > self.bytes.len() || !positions.contains(&position) {
            return false;
        }
        // A CRC is linear, so the bytes before `start` cancel out.
        let seed = entry_crc(journal_id, length, &[]) ^ self.prefix_crc(start);
        let mut hasher = Hasher::new_with_initial(seed);
        hasher.combine(&Hasher::new_with_initial_len(self.prefix_crc(end), (end - start) as u64));
        hasher.finalize() == crc
    }

    fn prefix_crc(&mut self, end: usize) -> u32 {
        let extend = |blocks: usize, crc, end| {
            let mut hasher = Hasher::new_with_initial(crc);
            hasher.update(&self.bytes[blocks * Self::BLOCK_BYTES..end]);
            hasher.finalize()
        };
        let whole_blocks = end / Self::BLOCK_BYTES;
        for blocks in self.by_blocks.len() - 1..whole_blocks {
            let crc = extend(blocks, self.by_blocks[blocks], (blocks + 1) * Self::BLOCK_BYTES);
            self.by_blocks.push(crc);
        }
        extend(whole_blocks, self.by_blocks[whole_blocks], end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREDECESSOR: Predecessor<'_> = Predecessor { checksum: 3, effects: b"effects" };

    fn sample_header() -> WalSegmentHeader {
        WalSegmentHeader {
            journal_id: JournalId::new(*b"0123456789abcdef"),
            first_position: 9,
            size_bytes: 512,
            created_at_ms: 1_000,
        }
    }

    fn sample_entry(position: Position) -> Vec<u8> {
        let mut entry = vec![0; ENTRY_HEADER_BYTES];
        PREDECESSOR.encode(&mut entry);
        entry.extend_from_slice(b"payload");
        write_entry_header(&mut entry, &sample_header().journal_id, position, 77);
        entry
    }

    #[test]
    fn entry_and_header_round_trip() {
        let mut bytes = sample_entry(5);
        bytes.push(1);
        let entry = read_entry(&bytes, &sample_header().journal_id).unwrap();
        assert_eq!((entry.position, entry.time_ms, entry.predecessor), (5, 77, PREDECESSOR));
        assert_eq!((entry.commands, entry.size_bytes), (&b"payload"[..], bytes.len() - 1));
        assert_eq!(WalSegmentHeader::decode(&sample_header().encode()), Ok(sample_header()));
    }

    #[test]
    fn entry_bit_flips_and_truncations_are_detected() {
        let good = sample_entry(5);
        let journal_id = sample_header().journal_id;
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_entry(&bad, &journal_id), None, "bit {bit}");
        }
        for length in 0..good.len() {
            assert_eq!(read_entry(&good[..length], &journal_id), None, "{length} bytes");
        }
    }

    #[test]
    fn entry_from_another_journal_is_rejected() {
        assert_eq!(read_entry(&sample_entry(5), &JournalId::new([0; 16])), None);
    }

    #[test]
    fn segment_header_bit_flips_are_detected() {
        let good = sample_header().encode();
        for bit in 0..good.len() * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(WalSegmentHeader::decode(&bad).is_err(), "bit {bit}");
        }
    }
}
