//! The stored form of groups. A group has one register, and each of its members two: one for what
//! the member sent when it joined, and one for its assignment. A request therefore rewrites only
//! what it changes.
//!
//! ```text
//! groups/SHARD/HASH             the group; HASH stands for its id, which may be 32 KiB long
//! groups/SHARD/HASH/SERIAL      a member's identity and subscription
//! groups/SHARD/HASH/SERIAL/a    its assignment
//! ```
//!
//! Values are binary, since the engine keeps them in memory. Integers are big-endian, and strings
//! and lists have a 32-bit length.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::protocol::StrBytes;
use straum_protocol::convert::lossless_cast;
use uuid::Uuid;

use super::partitions::{PartitionRange, PartitionSet};
use crate::metadata::shards::Shard;

/// The memory of a register in the engine, with its name but without its value, in bytes.
pub(super) const EMPTY_REGISTER_BYTES: usize = 140;

/// The memory of a register with the fixed-size fields of its value, in bytes.
pub(super) const REGISTER_BYTES: usize = EMPTY_REGISTER_BYTES + 60;

/// The suffix of the register that holds a member's assignment.
pub(super) const ASSIGNMENT_SUFFIX: &str = "/a";

/// The new values of registers, by name. `None` removes the register.
pub type RegisterChanges = BTreeMap<String, Option<Vec<u8>>>;

/// A change of a group's register, or of a register of one of its members.
#[derive(Debug)]
pub struct RegisterChange {
    /// What follows the name of the group's register. It is empty for that register itself.
    pub(super) suffix: String,
    /// The new value. `None` removes the register.
    pub(super) value: Option<Vec<u8>>,
}

/// Returns the name of a group's register. The hash is cryptographic, since a collision would let
/// one tenant overwrite another's group.
pub(super) fn group_register(id: &str) -> String {
    let hash = URL_SAFE_NO_PAD.encode(&digest(&SHA256, id.as_bytes()).as_ref()[..16]);
    Shard::for_id(id).groups_prefix() + &hash
}

/// The protocol of a group. It is the first byte of the group's register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum GroupType {
    #[default]
    Classic = 0,
    Consumer = 1,
    Share = 2,
}

impl GroupType {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let code = reader.0.try_get_u8().ok()?;
        [Self::Classic, Self::Consumer, Self::Share].into_iter().find(|known| *known as u8 == code)
    }
}

/// The stored form of a group, without its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredGroup {
    pub(super) group_type: GroupType,
    /// The generation of a classic group, or the epoch of any other.
    pub(super) generation: i32,
    /// When the group became empty, in milliseconds since the Unix epoch.
    pub(super) empty_since_ms: Option<u64>,
    /// Whether the group is in the `Stable` state. This and the following fields apply only to
    /// classic groups.
    pub(super) is_stable: bool,
    pub(super) protocol_type: StrBytes,
    pub(super) protocol: StrBytes,
    pub(super) leader: StrBytes,
}

/// The contents of a group's register.
#[derive(Debug)]
pub(super) struct DecodedGroup {
    pub(super) stored: StoredGroup,
    pub(super) id: StrBytes,
    /// Who is charged for the group's memory.
    pub(super) tenant: StrBytes,
}

impl StoredGroup {
    pub(super) fn encode(&self, id: &str, tenant: &str) -> Vec<u8> {
        let mut out = vec![self.group_type as u8, self.is_stable.into()];
        out.put_i32(self.generation);
        out.put_u64(self.empty_since_ms.unwrap_or(u64::MAX));
        for text in [&*self.protocol_type, &self.protocol, &self.leader, id, tenant] {
            put_bytes(&mut out, text.as_bytes());
        }
        out
    }

    pub(super) fn decode(value: &[u8]) -> Option<DecodedGroup> {
        let mut reader = Reader(value);
        let stored = Self {
            group_type: GroupType::decode(&mut reader)?,
            is_stable: reader.flag()?,
            generation: reader.i32()?,
            empty_since_ms: Some(reader.u64()?).filter(|since_ms| *since_ms != u64::MAX),
            protocol_type: reader.string()?,
            protocol: reader.string()?,
            leader: reader.string()?,
        };
        Some(DecodedGroup { stored, id: reader.string()?, tenant: reader.string()? })
    }
}

/// The values of a member's registers.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredMember<'a> {
    pub(super) serial: u64,
    pub(super) info: &'a [u8],
    /// `None` until the member has been part of a generation.
    pub(super) assignment: Option<&'a [u8]>,
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(lossless_cast(bytes.len()));
    out.put_slice(bytes);
}

pub(super) fn put_optional(out: &mut Vec<u8>, text: Option<&StrBytes>) {
    out.put_u8(text.is_some().into());
    put_bytes(out, text.map_or(&[], |text| text.as_bytes()));
}

pub(super) fn put_partitions(out: &mut Vec<u8>, partitions: &PartitionSet) {
    out.reserve(size_of_val(partitions.ranges()) + 8);
    out.put_u32(lossless_cast(partitions.ranges().len()));
    for range in partitions.ranges() {
        out.extend(range.topic.as_bytes());
        out.extend(range.start.to_be_bytes());
        out.extend(range.end.to_be_bytes());
        out.extend(range.epoch.to_be_bytes());
    }
}

/// Reads a register's value. Each method returns `None` if the value is malformed.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl Reader<'_> {
    pub(super) fn flag(&mut self) -> Option<bool> {
        Some(self.0.try_get_u8().ok()? != 0)
    }

    pub(super) fn i32(&mut self) -> Option<i32> {
        self.0.try_get_i32().ok()
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64().ok()
    }

    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        let length = self.0.try_get_u32().ok()? as usize;
        self.0.split_off(..length).map(Bytes::copy_from_slice)
    }

    pub(super) fn string(&mut self) -> Option<StrBytes> {
        StrBytes::from_utf8(self.bytes()?).ok()
    }

    #[expect(clippy::option_option, reason = "the outer `None` reports a malformed value")]
    pub(super) fn optional(&mut self) -> Option<Option<StrBytes>> {
        Some(self.flag()?.then_some(self.string()?))
    }

    pub(super) fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.0.try_get_u32().ok()?).map(|_| read(self)).collect()
    }

    pub(super) fn partitions(&mut self) -> Option<PartitionSet> {
        let ranges = self.list(|reader| {
            Some(PartitionRange {
                topic: Uuid::from_u128(reader.0.try_get_u128().ok()?),
                start: reader.0.try_get_u16().ok()?,
                end: reader.0.try_get_u16().ok()?,
                epoch: reader.i32()?,
            })
        });
        ranges.map(PartitionSet::new)
    }
}

pub(super) fn to_str_bytes(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
