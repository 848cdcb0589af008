//! The values of Kafka's responses: conversions of strings and numbers, and the leader epoch.

use kafka_protocol::protocol::StrBytes;

/// The leader epoch of every partition. Any broker serves any partition, so it never changes.
pub(super) const LEADER_EPOCH: i32 = 0;

/// Kafka's value for a leader epoch that is not known.
pub(super) const NO_LEADER_EPOCH: i32 = -1;

/// The maximum length of an error message, in bytes. It may quote the client's input.
const MAX_MESSAGE_BYTES: usize = 1_000;

/// Converts a string for a response. Only what exceeds the protocol's 32,767 bytes is truncated.
pub(super) fn to_wire_string(string: &str) -> StrBytes {
    StrBytes::from_string(string[..string.floor_char_boundary(i16::MAX as usize)].to_owned())
}

/// Converts an error message for a response, truncating it to [`MAX_MESSAGE_BYTES`].
pub(super) fn to_wire_message(message: &str) -> StrBytes {
    to_wire_string(&message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)])
}

/// Converts an offset, timestamp or size to Kafka's signed representation.
pub(super) fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
