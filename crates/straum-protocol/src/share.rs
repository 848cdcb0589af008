//! The codecs of `ShareFetch` and `ShareAcknowledge`, whose version 2 `kafka-protocol` lacks. Both
//! requests decode to one type: an acknowledgement is a fetch that asks for nothing.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use straum_engine::Offset;
use uuid::Uuid;

/// The first version with renewals (KIP-1222) and acquire modes (KIP-1206).
const FIRST_VERSION_WITH_RENEWAL: i16 = 2;

/// The `ShareAcquireMode` in which `MaxRecords` is exact.
const RECORD_LIMIT: i8 = 1;

/// A topic id and a partition index.
pub type PartitionId = (Uuid, i32);

/// A `ShareFetch` or `ShareAcknowledge` request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareRequest {
    /// The group id; empty if null.
    pub group: StrBytes,
    /// The member id; empty if null.
    pub member: StrBytes,
    /// The share session epoch: 0 opens a session, and -1 closes it.
    pub epoch: i32,
    /// What to fetch; `None` in a `ShareAcknowledge`.
    pub limits: Option<FetchLimits>,
    /// Whether the request may renew locks.
    pub is_renewal: bool,
    /// The partitions, each with its acknowledgements, of which there may be none.
    pub partitions: BTreeMap<PartitionId, Vec<AcknowledgementBatch>>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<PartitionId>,
}

/// The limits of a `ShareFetch`. Negative values decode to 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FetchLimits {
    /// How long to wait for records, in milliseconds.
    pub max_wait_ms: u64,
    /// The size to wait for, in bytes.
    pub min_bytes: u64,
    /// The size of the record batches, in bytes. The first may exceed it.
    pub max_bytes: u64,
    /// The number of records.
    pub max_records: u64,
    /// Whether `max_records` is exact. Otherwise the last record batch is acquired in full.
    pub is_exact: bool,
}

/// Acknowledgements of consecutive offsets, not yet validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcknowledgementBatch {
    /// The first offset.
    pub first_offset: i64,
    /// The last offset, inclusive.
    pub last_offset: i64,
    /// One type for all offsets, or one for each.
    pub types: Bytes,
}

impl ShareRequest {
    /// Decodes the body of a `ShareFetch` if `is_fetch`, and otherwise of a `ShareAcknowledge`.
    /// Returns `None` if it is malformed.
    pub fn decode(body: Bytes, version: i16, is_fetch: bool) -> Option<Self> {
        let mut reader = Reader(body);
        let has_renewal = version >= FIRST_VERSION_WITH_RENEWAL;
        let group = reader.string()?;
        let member = reader.string()?;
        let epoch = reader.i32()?;
        let mut request = Self { group, member, epoch, ..Self::default() };
        if is_fetch {
            let mut limit = || reader.i32().map(|limit| u64::try_from(limit).unwrap_or(0));
            let max_wait_ms = limit()?;
            let min_bytes = limit()?;
            let max_bytes = limit()?;
            let max_records = limit()?;
            let _batch_size = limit()?;
            let is_exact = has_renewal && reader.0.try_get_i8().ok()? == RECORD_LIMIT;
            request.limits =
                Some(FetchLimits { max_wait_ms, min_bytes, max_bytes, max_records, is_exact });
        }
        request.is_renewal = has_renewal && reader.0.try_get_u8().ok()? != 0;
        reader.for_each_struct(|reader| {
            let topic = reader.uuid()?;
            reader.for_each_struct(|reader| {
                let batches = request.partitions.entry((topic, reader.i32()?)).or_default();
                reader.for_each_struct(|reader| {
                    batches.push(AcknowledgementBatch {
                        first_offset: reader.0.try_get_i64().ok()?,
                        last_offset: reader.0.try_get_i64().ok()?,
                        types: reader.bytes()?,
                    });
                    Some(())
                })
            })
        })?;
        if is_fetch {
            reader.for_each_struct(|reader| {
                let topic = reader.uuid()?;
                for _ in 0..reader.length()? {
                    request.forgotten.push((topic, reader.i32()?));
                }
                Some(())
            })?;
        }
        Some(request)
    }

    /// Returns all acknowledgements of the request.
    pub fn acknowledgements(&self) -> impl Iterator<Item = &AcknowledgementBatch> {
        self.partitions.values().flatten()
    }
}

/// Reads the fields of a flexible version (KIP-482). Null reads as empty.
pub(super) struct Reader(pub(super) Bytes);

impl Reader {
    pub(super) fn i32(&mut self) -> Option<i32> {
        self.0.try_get_i32().ok()
    }

    pub(super) fn uuid(&mut self) -> Option<Uuid> {
        self.0.try_get_u128().ok().map(Uuid::from_u128)
    }

    fn varint(&mut self) -> Option<usize> {
        let mut number = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.0.try_get_u8().ok()?;
            number |= usize::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn length(&mut self) -> Option<usize> {
        Some(self.varint()?.saturating_sub(1))
    }

    fn take(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.0.len()).then(|| self.0.split_to(length))
    }

    fn bytes(&mut self) -> Option<Bytes> {
        self.length().and_then(|length| self.take(length))
    }

    /// Copies a string, since a session would otherwise keep the whole request in memory.
    pub(super) fn string(&mut self) -> Option<StrBytes> {
        StrBytes::from_utf8(Bytes::copy_from_slice(&self.bytes()?)).ok()
    }

    /// Reads an array of structs, and skips their tagged fields.
    pub(super) fn for_each_struct(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        for _ in 0..self.length()? {
            read(self)?;
            for _ in 0..self.varint()? {
                let _tag = self.varint()?;
                let length = self.varint()?;
                self.take(length)?;
            }
        }
        Some(())
    }
}

/// The response to a [`ShareRequest`].
#[derive(Debug, Default)]
pub struct ShareResponse {
    /// How long the client is throttled, in milliseconds.
    pub throttle_time_ms: i32,
    /// The error of the whole request.
    pub error_code: i16,
    /// How long locks last, in milliseconds.
    pub lock_duration_ms: u32,
    /// The partitions that have something to report.
    pub partitions: BTreeMap<PartitionId, PartitionResponse>,
}

/// One partition of a [`ShareResponse`].
#[derive(Debug, Default)]
pub struct PartitionResponse {
    /// The error of the fetch.
    pub fetch_error_code: i16,
    /// The error of the acknowledgements.
    pub acknowledge_error_code: i16,
    /// Whole record batches, which may have more records than were acquired.
    pub records: Bytes,
    /// The acquired offsets in ascending order, with their delivery counts.
    pub acquired: Vec<(Range<Offset>, u16)>,
}

impl ShareResponse {
    /// Appends the body of a `ShareFetch` response if `is_fetch`, and otherwise of a
    /// `ShareAcknowledge` response. Records are not copied: the body consists of the returned
    /// parts, which start with the contents of `out`.
    pub fn encode(
        &self,
        mut out: BytesMut,
        version: i16,
        is_fetch: bool,
    ) -> (BytesMut, Vec<Bytes>) {
        let mut head = None;
        let mut rest = Vec::new();
        out.put_i32(self.throttle_time_ms);
        put_error(self.error_code, &mut out);
        if is_fetch || version >= FIRST_VERSION_WITH_RENEWAL {
            out.put_u32(self.lock_duration_ms);
        }
        let partitions: Vec<_> = self.partitions.iter().collect();
        let topics = || partitions.chunk_by(|((first, _), _), ((second, _), _)| first == second);
        put_length(topics().count(), &mut out);
        for topic in topics() {
            let ((id, _), _) = topic[0];
            out.put_slice(id.as_bytes());
            put_length(topic.len(), &mut out);
            for ((_, index), partition) in topic {
                out.put_i32(*index);
                if is_fetch {
                    put_error(partition.fetch_error_code, &mut out);
                }
                put_error(partition.acknowledge_error_code, &mut out);
                out.put_slice(&[0; 9]); // The current leader, which only a redirect needs.
                if is_fetch {
                    put_length(partition.records.len(), &mut out);
                    if !partition.records.is_empty() {
                        match head {
                            None => head = Some(out.split()),
                            Some(_) => rest.push(out.split().freeze()),
                        }
                        rest.push(partition.records.clone());
                    }
                    put_acquired(&partition.acquired, &mut out);
                }
                out.put_u8(NO_TAGGED_FIELDS);
            }
            out.put_u8(NO_TAGGED_FIELDS);
        }
        put_length(0, &mut out); // The node endpoints.
        out.put_u8(NO_TAGGED_FIELDS);
        let Some(head) = head else { return (out, rest) };
        rest.push(out.freeze());
        (head, rest)
    }
}

const NO_TAGGED_FIELDS: u8 = 0;

fn put_acquired(acquired: &[(Range<Offset>, u16)], out: &mut BytesMut) {
    put_length(acquired.len(), out);
    for (offsets, delivery_count) in acquired {
        out.put_u64(offsets.start);
        out.put_u64(offsets.end - 1);
        out.put_u16(*delivery_count);
        out.put_u8(NO_TAGGED_FIELDS);
    }
}

/// Appends an error code and a null message.
fn put_error(code: i16, out: &mut BytesMut) {
    out.put_i16(code);
    out.put_u8(0);
}

/// Appends the length of a compact array, string or byte string.
#[inline]
pub fn put_length(length: usize, out: &mut BytesMut) {
    let mut rest = length as u64 + 1;
    while rest >= 0x80 {
        out.put_u8(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest.to_le_bytes()[0]);
}
