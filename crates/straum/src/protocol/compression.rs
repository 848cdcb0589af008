//! Compresses the records of a batch, in the form that Kafka's own clients write: all others can read it.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use lz4_flex::frame::FrameEncoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};

use super::batch::with_records;

use crate::convert::lossless;

/// The start of snappy's stream in Java: a magic number, then its version and the lowest one that can read it.
const SNAPPY_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";

/// The size of a block in that stream before it is compressed, in bytes.
const SNAPPY_BLOCK_BYTES: usize = 32 * 1024;

/// A codec for records, or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// Records as they are.
    Uncompressed,
    /// gzip with a level from 1 to 9.
    Gzip(u32),
    /// snappy.
    Snappy,
    /// lz4.
    Lz4,
    /// zstd.
    Zstd,
}

impl Codec {
    /// The codec that a topic names in `compression.type`, with its `compression.gzip.level`; `None` for `producer`.
    pub fn new(name: &str, gzip_level: &str) -> Option<Self> {
        Some(match name {
            "uncompressed" => Self::Uncompressed,
            "gzip" => Self::Gzip(gzip_level.trim().parse().unwrap_or(6)), // -1 is the usual one.
            "snappy" => Self::Snappy,
            "lz4" => Self::Lz4,
            "zstd" => Self::Zstd,
            _ => return None,
        })
    }

    /// The codec with this number, at its usual level; `None` if there is no such.
    pub fn of_number(number: i16) -> Option<Self> {
        let all = [Self::Uncompressed, Self::Gzip(6), Self::Snappy, Self::Lz4, Self::Zstd];
        all.into_iter().find(|codec| codec.number() == number)
    }

    /// The number in the header of a batch.
    pub fn number(self) -> i16 {
        match self {
            Self::Uncompressed => 0,
            Self::Gzip(_) => 1,
            Self::Snappy => 2,
            Self::Lz4 => 3,
            Self::Zstd => 4,
        }
    }

    /// A copy of a batch with its records in this codec. `records` are its records, decompressed.
    ///
    /// # Errors
    /// The records cannot be compressed, or are too large.
    pub fn repack(self, batch: &[u8], records: &[u8]) -> io::Result<Vec<u8>> {
        let packed = match self {
            Self::Uncompressed => return with_records(batch, self.number(), records),
            Self::Gzip(level) => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
                encoder.write_all(records)?;
                encoder.finish()?
            }
            Self::Snappy => snappy(records)?,
            Self::Lz4 => {
                let mut encoder = FrameEncoder::new(Vec::new());
                encoder.write_all(records)?;
                encoder.finish()?
            }
            Self::Zstd => compress_to_vec(records, CompressionLevel::Fastest),
        };
        with_records(batch, self.number(), &packed)
    }
}

fn snappy(records: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = SNAPPY_HEADER.to_vec();
    let mut encoder = snap::raw::Encoder::new();
    for block in records.chunks(SNAPPY_BLOCK_BYTES) {
        let block = encoder.compress_vec(block)?;
        stream.extend(lossless::<_, u32>(block.len()).to_be_bytes());
        stream.extend(block);
    }
    Ok(stream)
}
