//! The operations of share groups (KIP-932). At most one share group consumes a log, so a key and
//! an offset identify a record's state.

use serde::{Deserialize, Serialize};

use super::{KeyId, Message, Offset};
use crate::time::Nanos;

/// The `share.delivery.count.limit` of every share group.
pub const DELIVERY_LIMIT: i16 = 5;

/// A share group request and its response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareAction {
    /// The retry backoff that the broker has accepted for the group of a log, before any delivery.
    Backoff {
        /// The log.
        key: KeyId,
        /// The backoff.
        backoff: RetryBackoff,
    },
    /// A `ShareFetch`, with the records that it acquired. Acknowledgements that it carried are
    /// separate operations.
    Acquire(Vec<Delivery>),
    /// One partition's acknowledgements in a `ShareAcknowledge` or a `ShareFetch`. They succeed or
    /// fail together.
    Acknowledge {
        /// The log of the records.
        key: KeyId,
        /// The acknowledged offsets, in ascending order.
        offsets: Vec<(Offset, AcknowledgeType)>,
    },
    /// The `DescribeShareGroupOffsets` that ends the drain of a group, with the lag of each log. An
    /// unknown lag is -1.
    Lag(Vec<(KeyId, i64)>),
    /// A fetch from a dead-letter topic, with the source record that each dead letter names.
    DeadLetters(Vec<Delivery>),
}

/// The delay between a record's release and its next delivery, which doubles with each delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryBackoff {
    /// The delay after the first delivery.
    pub initial_ns: Nanos,
    /// The longest delay.
    pub max_ns: Nanos,
}

impl RetryBackoff {
    /// Returns the delay after the delivery with this count.
    pub(crate) fn after(self, count: i16) -> Nanos {
        (1..count).fold(self.initial_ns, |delay, _| delay.saturating_mul(2)).min(self.max_ns)
    }
}

/// A record that a broker delivered to a consumer or to a dead-letter topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delivery {
    /// The log of the record.
    pub key: KeyId,
    /// The offset of the record.
    pub offset: Offset,
    /// The delivery count, which starts at 1.
    pub count: i16,
    /// The value of the record.
    pub message: Message,
}

/// The type of an acknowledgement. The discriminants are the protocol's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AcknowledgeType {
    /// The offset was acquired, but holds no record.
    Gap = 0,
    /// The record was processed.
    Accept = 1,
    /// The record should be delivered again.
    Release = 2,
    /// The record cannot be processed, and belongs in the dead-letter topic.
    Reject = 3,
    /// The lock should be extended (KIP-1222).
    Renew = 4,
}

impl ShareAction {
    /// Returns the keys in the request and the response, possibly with duplicates.
    pub(crate) fn keys(&self) -> Vec<KeyId> {
        match self {
            Self::Acquire(deliveries) | Self::DeadLetters(deliveries) => {
                deliveries.iter().map(|delivery| delivery.key).collect()
            }
            Self::Acknowledge { key, .. } | Self::Backoff { key, .. } => vec![*key],
            Self::Lag(lags) => lags.iter().map(|(key, _)| *key).collect(),
        }
    }
}
