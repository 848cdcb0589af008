//! Reserved log names for topic partitions.
//!
//! ```text
//! name     = "\0" topic-id partition hidden?
//! topic-id = 22 digits in base 64, the most significant first: the characters '0' to 'o'
//! hidden   = "\0" any text
//! ```
//!
//! The partition is written in decimal without leading zeros, so each partition has exactly one
//! name, and that name contains exactly one `\0`.

const ID_DIGITS: usize = 22;
const ID_DIGIT_BITS: usize = 6;
const ID_BASE: u8 = 1 << ID_DIGIT_BITS;

/// The bound on the first digit of an id. The other 21 digits hold 126 of its 128 bits.
const FIRST_ID_DIGIT_BASE: u8 = 4;

/// The number of digits that suffices for the partition numbers of almost all topics.
const USUAL_PARTITION_DIGITS: usize = 6;

/// Returns the log name of a topic partition. It is 24 bytes long, plus one byte for each
/// additional digit of the partition number.
pub fn partition_log(topic_id: u128, partition: u32) -> String {
    let mut log = String::with_capacity(1 + ID_DIGITS + USUAL_PARTITION_DIGITS);
    log.push('\0');
    let digit = |index: usize| {
        let low_byte = (topic_id >> (ID_DIGIT_BITS * index)).to_le_bytes()[0];
        char::from(b'0' + low_byte % ID_BASE)
    };
    log.extend((0..ID_DIGITS).rev().map(digit));
    log + &partition.to_string()
}

/// Parses a name produced by [`partition_log`]. Returns `None` for any other name, including those
/// of hidden logs.
pub fn split_partition_log(log: &str) -> Option<(u128, u32)> {
    let name = parse_partition_log_name(log)?;
    (!name.is_hidden).then_some((name.topic_id, name.partition))
}

/// Returns the topic id and partition that own a log, which may be the partition's main log or a
/// hidden log.
#[inline]
pub(crate) fn owning_partition(log: &str) -> Option<(u128, u32)> {
    parse_partition_log_name(log).map(|name| (name.topic_id, name.partition))
}

struct PartitionLogName {
    topic_id: u128,
    partition: u32,
    is_hidden: bool,
}

#[inline]
fn parse_partition_log_name(log: &str) -> Option<PartitionLogName> {
    let (id, rest) = log.as_bytes().strip_prefix(b"\0")?.split_first_chunk::<ID_DIGITS>()?;
    let (number, hidden) =
        rest.split_at(rest.iter().position(|byte| *byte == 0).unwrap_or(rest.len()));
    let digit = |byte: &u8, base: u8| Some(byte.wrapping_sub(b'0')).filter(|digit| *digit < base);
    digit(&id[0], FIRST_ID_DIGIT_BASE)?;
    let id = id
        .iter()
        .try_fold(0, |id, byte| Some(id << ID_DIGIT_BITS | u128::from(digit(byte, ID_BASE)?)))?;
    let is_empty_or_padded = matches!(number, [] | [b'0', _, ..]);
    if is_empty_or_padded {
        return None;
    }
    let partition = number
        .iter()
        .try_fold(0_u32, |sum, byte| sum.checked_mul(10)?.checked_add(digit(byte, 10)?.into()))?;
    Some(PartitionLogName { topic_id: id, partition, is_hidden: !hidden.is_empty() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ABORTED_INDEX_SUFFIX, COMPACTED_PREFIX};

    #[test]
    fn names_round_trip_and_hidden_logs_have_the_same_owner() {
        for id in [0, 1, 63, 64, 0x0123_4567_89ab_cdef << 61, u128::MAX] {
            for partition in [0, 9, 10, 10_000, u32::MAX] {
                let log = partition_log(id, partition);
                assert_eq!(split_partition_log(&log), Some((id, partition)));
                for hidden in
                    [format!("{log}{ABORTED_INDEX_SUFFIX}"), format!("{log}{COMPACTED_PREFIX}1")]
                {
                    assert_eq!(split_partition_log(&hidden), None);
                    assert_eq!(owning_partition(&hidden), Some((id, partition)));
                }
            }
        }
        assert_eq!(partition_log(64 + 63, 12), "\x00000000000000000000001o12");
    }

    #[test]
    fn similar_names_are_not_reserved() {
        let zeros = "0".repeat(ID_DIGITS - 1);
        let partitions = ["", "01", "+1", "1x", "4294967296", "\0"];
        let partitions = partitions.map(|partition| format!("\0{zeros}0{partition}"));
        let ids = [format!("\x004{zeros}1"), format!("\0{zeros}p1"), format!("\0{zeros}é1")];
        let others = [String::new(), "\0".into(), "\0k".into(), format!("0{zeros}01")];
        for log in partitions.iter().chain(&ids).chain(&others) {
            assert_eq!(owning_partition(log), None, "{log:?}");
        }
    }
}
