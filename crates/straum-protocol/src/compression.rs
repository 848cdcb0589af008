//! Compresses the records of a batch in the same formats as Kafka's Java client, which all other
//! clients can read.

use std::cell::RefCell;
use std::io::{self, Write};

use flate2::{Compress, Compression, FlushCompress, Status};
use lz4_flex::frame::FrameEncoder;

use super::batch::{codec_id, rebuild_with_records};
use crate::convert::lossless_cast;

/// The snappy-java stream header: a magic number, the version, and the minimum compatible version.
const SNAPPY_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";

/// The uncompressed size of a block in a snappy-java stream, in bytes.
const SNAPPY_BLOCK_BYTES: usize = 32 * 1024;

/// The base-2 logarithm of the gzip window size, in bytes: the default, and the maximum.
const GZIP_WINDOW_BITS: u8 = 15;

/// zlib's default compression level.
const DEFAULT_GZIP_LEVEL: u32 = 6;

/// The input that gzip compresses between two checks for cancellation, in bytes.
const GZIP_STEP_BYTES: usize = 128 * 1024;

/// A compression codec for record batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// No compression.
    Uncompressed,
    /// gzip with a level from 1 to 9.
    Gzip(u32),
    /// Snappy, in snappy-java's stream format.
    Snappy,
    /// LZ4, in the frame format.
    Lz4,
    /// Zstandard.
    Zstd,
}

impl Codec {
    /// Parses a topic's `compression.type` and `compression.gzip.level`. Returns `None` for
    /// `producer`.
    pub fn from_config(name: &str, gzip_level: &str) -> Option<Self> {
        Some(match name {
            "uncompressed" => Self::Uncompressed,
            // -1, which does not parse as a level, selects the default.
            "gzip" => Self::Gzip(gzip_level.trim().parse().unwrap_or(DEFAULT_GZIP_LEVEL)),
            "snappy" => Self::Snappy,
            "lz4" => Self::Lz4,
            "zstd" => Self::Zstd,
            _ => return None,
        })
    }

    /// Returns the codec with this id at its default level, or `None` if the id is unknown.
    pub fn from_id(id: i16) -> Option<Self> {
        let codecs = [
            Self::Uncompressed,
            Self::Gzip(DEFAULT_GZIP_LEVEL),
            Self::Snappy,
            Self::Lz4,
            Self::Zstd,
        ];
        codecs.into_iter().find(|codec| codec.id() == id)
    }

    /// Returns the codec's id in the batch attributes.
    pub fn id(self) -> i16 {
        match self {
            Self::Uncompressed => codec_id::NONE,
            Self::Gzip(_) => codec_id::GZIP,
            Self::Snappy => codec_id::SNAPPY,
            Self::Lz4 => codec_id::LZ4,
            Self::Zstd => codec_id::ZSTD,
        }
    }

    /// Returns a copy of a batch, recompressed with this codec. `records` are its decompressed
    /// records.
    ///
    /// # Errors
    /// Fails if compression fails or the result is too large.
    pub fn recompress(self, batch: &[u8], records: &[u8]) -> io::Result<Vec<u8>> {
        self.recompress_unless(batch, records, || false)
    }

    /// Like [`recompress`](Self::recompress), but gzip, which can take seconds for each megabyte,
    /// stops once `is_canceled` returns true.
    ///
    /// # Errors
    /// Also fails if the work was canceled.
    pub fn recompress_unless(
        self,
        batch: &[u8],
        records: &[u8],
        is_canceled: impl Fn() -> bool,
    ) -> io::Result<Vec<u8>> {
        let compressed = match self {
            Self::Uncompressed => return rebuild_with_records(batch, self.id(), records),
            Self::Gzip(level) => compress_gzip(records, Compression::new(level), is_canceled)?,
            Self::Snappy => compress_snappy(records)?,
            Self::Lz4 => {
                let mut encoder = FrameEncoder::new(Vec::new());
                encoder.write_all(records)?;
                encoder.finish()?
            }
            Self::Zstd => zstd::bulk::compress(records, zstd::DEFAULT_COMPRESSION_LEVEL)?,
        };
        rebuild_with_records(batch, self.id(), &compressed)
    }
}

thread_local! {
    /// Reused so that it does not fragment the heap, like the decoder in `records.rs`.
    static GZIP_ENCODER: RefCell<Compress> =
        RefCell::new(Compress::new_gzip(Compression::default(), GZIP_WINDOW_BITS));
}

fn compress_gzip(
    records: &[u8],
    level: Compression,
    is_canceled: impl Fn() -> bool,
) -> io::Result<Vec<u8>> {
    GZIP_ENCODER.with_borrow_mut(|encoder| {
        encoder.reset();
        encoder.set_level(level)?;
        let mut compressed = Vec::new();
        while !is_canceled() {
            // `compress_vec` writes only to spare capacity. Any positive amount makes progress.
            compressed.reserve(64 + records.len() / 8);
            let rest = &records[lossless_cast(encoder.total_in())..];
            let (input, flush) = rest
                .get(..GZIP_STEP_BYTES)
                .map_or((rest, FlushCompress::Finish), |step| (step, FlushCompress::None));
            if encoder.compress_vec(input, &mut compressed, flush)? == Status::StreamEnd {
                return Ok(compressed);
            }
        }
        Err(io::ErrorKind::Interrupted.into())
    })
}

fn compress_snappy(records: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = SNAPPY_HEADER.to_vec();
    let mut encoder = snap::raw::Encoder::new();
    for block in records.chunks(SNAPPY_BLOCK_BYTES) {
        let block = encoder.compress_vec(block)?;
        stream.extend(lossless_cast::<_, u32>(block.len()).to_be_bytes());
        stream.extend(block);
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::Read;

    use super::*;

    #[test]
    fn gzip_stops_within_a_batch_and_leaves_nothing_in_the_next() {
        for length in [1, GZIP_STEP_BYTES, 2 * GZIP_STEP_BYTES + 1] {
            let has_started = Cell::new(false);
            let other = vec![7; 2 * GZIP_STEP_BYTES];
            compress_gzip(&other, Compression::best(), || has_started.replace(true)).unwrap_err();
            let mut records = vec![0; length];
            let mut decoded = Vec::new();
            fastrand::Rng::with_seed(1).fill(&mut records);
            let compressed = compress_gzip(&records, Compression::fast(), || false).unwrap();
            flate2::read::GzDecoder::new(&*compressed).read_to_end(&mut decoded).unwrap();
            assert!(decoded == records);
        }
    }
}
