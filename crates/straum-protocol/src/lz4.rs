//! Decompresses the LZ4 frames that every Kafka client can read.
//!
//! The frame decoder of `lz4_flex` also accepts what Java's consumer rejects: legacy and truncated
//! frames, dependent blocks, and blocks that break the rules for their end. It also allocates the
//! block size that a frame declares, which can be 4 MiB for a tiny batch.
//!
//! The formats of frames and blocks are specified in <https://github.com/lz4/lz4/tree/dev/doc>.

use twox_hash::XxHash32;

const MAGIC: &[u8] = &[0x04, 0x22, 0x4D, 0x18];

/// Version 1, with independent blocks.
const REQUIRED_FLAGS: u8 = 0x60;
const HAS_BLOCK_CHECKSUMS: u8 = 0x10;
const HAS_CONTENT_SIZE: u8 = 0x08;
const HAS_CONTENT_CHECKSUM: u8 = 0x04;

/// The size of a frame descriptor without the optional content size: the flags and the block size.
const BASE_DESCRIPTOR_BYTES: usize = 2;

/// The bit in a block's size that marks it as uncompressed.
const UNCOMPRESSED_BIT: u32 = 1 << 31;

/// A sequence starts with a token, whose high half is the number of literals, and whose low half is
/// the length of the match. A half with this value is continued in further bytes.
const MAX_TOKEN_LENGTH: u8 = 0x0F;

/// The size of a match's offset, in bytes.
const MATCH_OFFSET_BYTES: usize = 2;

/// The length of the shortest match, in bytes. Lengths are encoded relative to it.
const MIN_MATCH_BYTES: usize = 4;

/// The minimum number of literals after a block's last match.
const MIN_LAST_LITERALS: usize = 5;

/// The minimum distance from the start of a match to the maximum size of its block, in bytes.
const MIN_MATCH_MARGIN_BYTES: usize = 12;

/// Decompresses exactly one frame. Returns `None` if it is malformed, or as soon as `fits` rejects
/// the size that the output is about to reach.
pub(super) fn decompress(frame: &[u8], mut fits: impl FnMut(usize) -> bool) -> Option<Vec<u8>> {
    let mut rest = frame.strip_prefix(MAGIC)?;
    let [flags, block_size] = *rest.first_chunk()?;
    let content_size_bytes = if flags & HAS_CONTENT_SIZE == 0 { 0 } else { size_of::<u64>() };
    let descriptor = rest.split_off(..BASE_DESCRIPTOR_BYTES + content_size_bytes)?;
    let descriptor_checksum = *rest.split_off_first()?;
    require(descriptor_checksum == XxHash32::oneshot(0, descriptor).to_le_bytes()[1])?;
    let optional_flags = HAS_BLOCK_CHECKSUMS | HAS_CONTENT_SIZE | HAS_CONTENT_CHECKSUM;
    require(flags & !optional_flags == REQUIRED_FLAGS)?;
    let max_block_bytes = match block_size {
        0x40 => 64 << 10,
        0x50 => 256 << 10,
        0x60 => 1 << 20,
        0x70 => 4 << 20,
        _ => return None,
    };

    let mut body = Vec::new();
    // A size of 0 marks the end of the blocks.
    while let size @ 1.. = read_u32(&mut rest)? {
        let block = rest.split_off(..(size & !UNCOMPRESSED_BIT) as usize)?;
        require((1..=max_block_bytes).contains(&block.len()))?; // Java stops at an empty block.
        if flags & HAS_BLOCK_CHECKSUMS != 0 {
            require(read_u32(&mut rest)? == XxHash32::oneshot(0, block))?;
        }
        let start = body.len();
        if size & UNCOMPRESSED_BIT == 0 {
            let end = start + decompressed_size(block, max_block_bytes)?;
            require(fits(end))?;
            body.resize(end, 0);
            lz4_flex::block::decompress_into(block, &mut body[start..]).ok()?;
        } else {
            require(fits(start + block.len()))?;
            body.extend_from_slice(block);
        }
    }

    if flags & HAS_CONTENT_CHECKSUM != 0 {
        require(read_u32(&mut rest)? == XxHash32::oneshot(0, &body))?;
    }
    let content_size =
        descriptor[BASE_DESCRIPTOR_BYTES..].first_chunk().copied().map(u64::from_le_bytes);
    require(rest.is_empty() && content_size.is_none_or(|size| size == body.len() as u64))?;
    Some(body)
}

/// Adds up the sequences of a block, each of which is some literals and a match. Returns `None` if
/// the block is empty or too large, or ends in a way that liblz4 rejects.
fn decompressed_size(block: &[u8], max_bytes: usize) -> Option<usize> {
    let mut position = 0;
    let mut size = 0;
    let mut last_match_start = None;
    loop {
        let token = *block.get(position)?;
        position += 1;
        let literals = read_length(token >> 4, block, &mut position)?;
        position += literals;
        size += literals;
        if position >= block.len() {
            let has_valid_end = last_match_start.map_or(literals > 0, |start| {
                literals >= MIN_LAST_LITERALS && start + MIN_MATCH_MARGIN_BYTES <= max_bytes
            });
            return (has_valid_end && size <= max_bytes).then_some(size);
        }
        last_match_start = Some(size);
        position += MATCH_OFFSET_BYTES;
        size += MIN_MATCH_BYTES + read_length(token & MAX_TOKEN_LENGTH, block, &mut position)?;
    }
}

/// Reads a length that starts in a token, and may continue at `position`.
#[inline]
fn read_length(in_token: u8, block: &[u8], position: &mut usize) -> Option<usize> {
    let mut length = usize::from(in_token);
    let mut continues = in_token == MAX_TOKEN_LENGTH;
    while continues {
        let byte = *block.get(*position)?;
        *position += 1;
        length += usize::from(byte);
        continues = byte == u8::MAX;
    }
    Some(length)
}

fn read_u32(rest: &mut &[u8]) -> Option<u32> {
    rest.split_off(..4)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
