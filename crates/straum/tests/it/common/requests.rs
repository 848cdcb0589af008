//! Request builders, for tests that adjust a field, pipeline requests or use a simulated network.

mod cluster;
mod groups;
mod queues;
mod records;
mod security;
mod topics;
mod transactions;

use kafka_protocol::messages::{GroupId, TopicName};
use kafka_protocol::protocol::StrBytes;

pub(crate) use cluster::*;
pub(crate) use groups::*;
pub(crate) use queues::*;
pub(crate) use records::*;
pub(crate) use security::*;
pub(crate) use topics::*;
pub(crate) use transactions::*;

pub(crate) fn str_bytes(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn topic_name(name: &str) -> TopicName {
    TopicName(str_bytes(name))
}

pub(crate) fn group_id(name: &str) -> GroupId {
    GroupId(str_bytes(name))
}
