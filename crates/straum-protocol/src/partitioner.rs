//! The default partitioner of Kafka's Java producer: the murmur2 hash of the record key.

use crate::convert::lossless_cast;

/// Returns the partition for a key in a topic with `partitions` partitions.
pub fn partition_for_key(key: &[u8], partitions: u32) -> u32 {
    let positive_hash = murmur2(key) & i32::MAX.cast_unsigned(); // Kafka's `Utils.toPositive`.
    positive_hash % partitions.max(1)
}

/// The 32-bit `MurmurHash2`, with the seed of Kafka's `Utils.murmur2`.
fn murmur2(bytes: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_B28C;
    const FACTOR: u32 = 0x5BD1_E995;
    let length: u32 = lossless_cast(bytes.len());
    let (words, rest) = bytes.as_chunks();
    let mut hash = SEED ^ length;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |last, byte| last << 8 | u32::from(*byte));
        hash = (hash ^ last).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test vectors are from Apache Kafka's `UtilsTest.testMurmur2`.
    #[test]
    fn murmur2_matches_java() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
        }
    }
}
