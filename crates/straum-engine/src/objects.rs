//! Data objects, which hold payloads that are too large for the entries of a cluster journal. The
//! journal stores a pointer to each such payload, and the payload is fetched on demand.
//!
//! ```text
//! pointer = instance (8) number byte-offset: varints crc (4)
//! ```
//!
//! A data object is identified by the *instance* of its replica and a *number*. It holds payloads
//! back to back, and this one starts at *byte-offset*. The CRC covers the instance, the number and
//! the byte offset (8 bytes each), followed by the payload.

pub(crate) mod location;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::slice;
use std::sync::Arc;

use crate::bytes::{ByteReader, put_varint};
use crate::chunk::budget::LogBudget;
use crate::chunk::frames::{FramedPayload, OwnedFrames};
use crate::chunk::threshold::{PayloadMatch, SearchThreshold};
use crate::errors::{ReadError, SearchError};
use crate::files::names::FileKind;
use crate::files::{Directory, ReadFile};
use crate::objects::location::ObjectLocation;
use crate::offset::Offset;
use crate::read::located::LocatedPayloads;
use crate::read::{ChunkSlice, ColdLogId, ColdStorage, Payloads, RefResolver};
use crate::sorted::SortedSegments;

/// A blocking interface to object storage that any thread may use.
pub trait BlockingObjectStore: Debug + Send + Sync {
    /// Reads byte ranges of objects and passes the bytes of each range to `sink`, in order.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if an object does not exist, [`io::ErrorKind::UnexpectedEof`] if
    /// it is shorter than the range, or a storage error. Some ranges may already have been passed
    /// to `sink`.
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()>;

    /// Starts reading a byte range that will be needed soon, without waiting for it.
    fn prefetch(&self, _location: ObjectLocation, _range: Range<u64>) {}

    /// Returns the sizes of objects, in bytes.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if an object does not exist, or a storage error.
    fn sizes(&self, locations: &[ObjectLocation]) -> io::Result<Vec<u64>>;

    /// Creates an object from the parts that `next_part` yields until it returns `None`. The
    /// location must be unused.
    ///
    /// # Errors
    /// The error of `next_part`, or a storage error. The object may still have been created.
    fn create(
        &self,
        location: ObjectLocation,
        next_part: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError>;
}

/// Identifies a data object. The objects of an instance sort together, by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataObjectId {
    /// The instance that has created it.
    pub instance: u64,
    /// Its sequence number within that instance.
    pub number: u64,
}

impl DataObjectId {
    /// Returns the object's location.
    pub fn location(self) -> ObjectLocation {
        ObjectLocation::Data { instance: self.instance, number: self.number }
    }
}

/// The location of a payload in a data object, with its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PayloadPointer {
    pub(crate) instance: u64,
    pub(crate) number: u64,
    pub(crate) byte_offset: u64,
    pub(crate) crc: u32,
}

impl PayloadPointer {
    /// Creates a pointer to `payload` and computes its checksum.
    pub(crate) fn new(instance: u64, number: u64, byte_offset: u64, payload: &[u8]) -> Self {
        let mut crc = crc32fast::Hasher::new();
        for number in [instance, number, byte_offset] {
            crc.update(&number.to_le_bytes());
        }
        crc.update(payload);
        Self { instance, number, byte_offset, crc: crc.finalize() }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.instance.to_le_bytes());
        put_varint(self.number, out);
        put_varint(self.byte_offset, out);
        out.extend_from_slice(&self.crc.to_le_bytes());
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        let instance = reader.u64()?;
        let number = reader.varint()?;
        let pointer = Self { instance, number, byte_offset: reader.varint()?, crc: reader.u32()? };
        reader.is_empty().then_some(pointer)
    }

    pub(crate) fn object(&self) -> DataObjectId {
        DataObjectId { instance: self.instance, number: self.number }
    }

    pub(crate) fn object_location(&self) -> ObjectLocation {
        self.object().location()
    }
}

/// A payload in a data object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExternalPayload {
    pub(crate) pointer: PayloadPointer,
    pub(crate) size_bytes: u32,
}

impl ExternalPayload {
    /// Returns the payload that a frame refers to, or `None` if the frame has the payload itself.
    pub(crate) fn of(framed: &FramedPayload<'_>) -> Option<Self> {
        let size_bytes = framed.object_size?;
        Some(Self { pointer: PayloadPointer::decode(framed.payload.bytes)?, size_bytes })
    }

    /// Returns the payload's byte range in its object.
    fn byte_range(&self) -> Range<u64> {
        let start = self.pointer.byte_offset;
        start..start.saturating_add(self.size_bytes.into())
    }

    /// Returns whether `bytes` have the payload's size and checksum.
    fn matches(&self, bytes: &[u8]) -> bool {
        let PayloadPointer { instance, number, byte_offset, crc } = self.pointer;
        bytes.len() == self.size_bytes as usize
            && PayloadPointer::new(instance, number, byte_offset, bytes).crc == crc
    }
}

/// Reads payloads, and passes them to `sink` in order.
///
/// # Errors
/// A storage error, or [`ReadError::Corrupt`] if a payload has the wrong size or checksum. The
/// corrupt payload may already have been passed to `sink`.
pub(crate) fn read_payloads(
    object_store: &dyn BlockingObjectStore,
    payloads: &[ExternalPayload],
    sink: &mut dyn FnMut(&[u8]),
) -> Result<(), ReadError> {
    let to_part =
        |payload: &ExternalPayload| (payload.pointer.object_location(), payload.byte_range());
    let parts: Vec<_> = payloads.iter().map(to_part).collect();
    let mut expected = payloads.iter();
    let mut corrupt = None;
    let result = object_store.read(&parts, &mut |bytes| {
        let Some(payload) = expected.next() else { return };
        if !payload.matches(bytes) {
            corrupt.get_or_insert(payload.pointer);
        }
        sink(bytes);
    });
    if let Some(pointer) = corrupt {
        return Err(ReadError::Corrupt {
            file: pointer.object_location().object_key(),
            byte: pointer.byte_offset,
        });
    }

    let Err(error) = result else { return Ok(()) };
    let mut location = parts.first().map(|(location, _)| *location);
    if parts.len() > 1
        && matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
    {
        // The error does not say which object is lost, so read the parts one at a time.
        let is_lost = |part: &&_| object_store.read(slice::from_ref(*part), &mut |_| ()).is_err();
        location = parts.iter().find(is_lost).map(|(location, _)| *location).or(location);
    }
    Err(ReadError::Io { file: location.map(ObjectLocation::object_key).unwrap_or_default(), error })
}

/// Checks that objects which were just created still exist.
///
/// # Errors
/// A storage error. A missing object is no corruption, because nothing refers to it yet.
pub(crate) fn confirm_created(
    object_store: &dyn BlockingObjectStore,
    locations: &[ObjectLocation],
) -> Result<(), ReadError> {
    let failed =
        |error| ReadError::Io { file: "a new object".into(), error: io::Error::other(error) };
    object_store.sizes(locations).map(drop).map_err(failed)
}

/// The cold storage of a cluster journal: its sorted segments, and the data objects that segments
/// and entries refer to.
#[derive(Debug)]
pub(crate) struct ObjectColdStorage {
    object_store: Arc<dyn BlockingObjectStore>,
    pub(crate) sorted: SortedSegments<SegmentObjectDirectory>,
}

impl ObjectColdStorage {
    pub(crate) fn new(object_store: Arc<dyn BlockingObjectStore>) -> Self {
        let sorted =
            SortedSegments::new(Arc::new(SegmentObjectDirectory(Arc::clone(&object_store))));
        Self { object_store, sorted }
    }
}

impl ColdStorage for ObjectColdStorage {
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        budget: LogBudget,
    ) -> Result<LocatedPayloads, ReadError> {
        Ok(self.resolve(self.sorted.locate(log, from, budget)?.read_all()?)?.into())
    }

    fn search(
        &self,
        log: &ColdLogId,
        threshold: SearchThreshold,
    ) -> Result<Option<PayloadMatch>, SearchError> {
        self.sorted.search(log, threshold)
    }

    fn max_time_ms(&self, log: &ColdLogId) -> Result<u64, ReadError> {
        self.sorted.max_time_ms(log)
    }

    fn max_payload_bytes(&self) -> u64 {
        self.sorted.max_payload_bytes()
    }

    fn is_remote(&self) -> bool {
        true
    }
}

impl RefResolver for ObjectColdStorage {
    fn is_remote(&self) -> bool {
        true
    }

    fn resolve(&self, mut payloads: Payloads) -> Result<Payloads, ReadError> {
        while payloads.chunk_slices().any(ChunkSlice::has_refs) {
            let error = match fetch_payloads(&payloads, &*self.object_store) {
                Err(error) if error.is_corruption() => error,
                fetched => return fetched,
            };
            // Only a read that starts at the corrupt payload fails, so retry with the first half.
            let half_count = payloads.iter().count().div_ceil(2);
            let middle = payloads.iter().nth(half_count).ok_or(error)?.offset;
            payloads.truncate_from(middle);
        }
        Ok(payloads)
    }
}

/// Replaces references with their payloads, which one read of the store fetches.
fn fetch_payloads(
    payloads: &Payloads,
    object_store: &dyn BlockingObjectStore,
) -> Result<Payloads, ReadError> {
    let all_frames = || {
        payloads.chunk_slices().flat_map(|slice| {
            let mut frames = slice.payloads();
            std::iter::from_fn(move || frames.next_framed())
        })
    };
    let decode = |framed: FramedPayload<'_>| {
        let byte = framed.payload.offset;
        ExternalPayload::of(&framed)
            .ok_or_else(|| ReadError::Corrupt { file: "the journal".into(), byte })
    };
    let references = all_frames().filter(|framed| framed.object_size.is_some());
    let pointers: Vec<_> = references.map(decode).collect::<Result<_, _>>()?;

    let first_offset = payloads.chunk_slices().next().map_or(0, ChunkSlice::first_offset);
    let size_bytes = payloads.chunk_slices().map(ChunkSlice::size_bytes).sum();
    let mut frames = OwnedFrames::with_capacity(first_offset, all_frames().count(), size_bytes);
    let mut remaining = all_frames();
    // Each fetched payload is preceded by the inline payloads since the previous reference.
    read_payloads(object_store, &pointers, &mut |bytes| {
        for FramedPayload { payload, object_size } in remaining.by_ref() {
            if object_size.is_some() {
                frames.push(payload.count, payload.time_ms, bytes);
                break;
            }
            frames.push(payload.count, payload.time_ms, payload.bytes);
        }
    })?;
    for FramedPayload { payload, .. } in remaining {
        frames.push(payload.count, payload.time_ms, payload.bytes);
    }

    let mut resolved = Payloads::default();
    resolved.push(ChunkSlice::Copied(frames));
    Ok(resolved)
}

/// A directory of sorted segments that are stored as objects.
#[derive(Debug)]
pub(crate) struct SegmentObjectDirectory(pub(crate) Arc<dyn BlockingObjectStore>);

#[derive(Debug)]
pub(crate) struct SegmentObject {
    object_store: Arc<dyn BlockingObjectStore>,
    location: ObjectLocation,
}

impl Directory for SegmentObjectDirectory {
    type File = SegmentObject;

    fn open(&self, name: &str) -> io::Result<SegmentObject> {
        let location = location_of_segment_file(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(SegmentObject { object_store: Arc::clone(&self.0), location })
    }

    fn display_name(&self, name: &str) -> String {
        key_of_segment_file(name)
    }
}

/// Returns the location of the object that holds the sorted segment with this file name.
fn location_of_segment_file(name: &str) -> Option<ObjectLocation> {
    let FileKind::Sorted(first_position, generation) = FileKind::from_name(name) else {
        return None;
    };
    Some(ObjectLocation::Segment { first_position, generation })
}

/// Returns the object key of the sorted segment with this file name. Any other name is unchanged.
fn key_of_segment_file(name: &str) -> String {
    location_of_segment_file(name).map_or_else(|| name.into(), ObjectLocation::object_key)
}

impl ReadFile for SegmentObject {
    fn read_at(&self, byte_offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let part = (self.location, byte_offset..byte_offset + buffer.len() as u64);
        self.object_store.read(&[part], &mut |bytes| {
            let length = bytes.len().min(buffer.len());
            buffer[..length].copy_from_slice(&bytes[..length]);
        })
    }

    fn append_at(
        &self,
        byte_offset: u64,
        size_bytes: usize,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        let part = (self.location, byte_offset..byte_offset + size_bytes as u64);
        self.object_store.read(&[part], &mut |bytes| buffer.extend_from_slice(bytes))
    }
}

/// An in-memory object store for tests.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct InMemoryObjectStore {
    pub(crate) objects: std::sync::Mutex<std::collections::HashMap<ObjectLocation, Vec<u8>>>,
    /// The prefetched ranges of all objects, and the size of the largest read outside them.
    pub(crate) prefetched: std::sync::Mutex<Vec<Range<u64>>>,
    pub(crate) max_missed_bytes: std::sync::Mutex<u64>,
}

#[cfg(test)]
impl BlockingObjectStore for InMemoryObjectStore {
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let objects = self.objects.lock().unwrap();
        for (location, range) in parts {
            let prefetched = self.prefetched.lock().unwrap();
            if !prefetched.iter().any(|prefetched| prefetched.contains(&range.start)) {
                let mut max_bytes = self.max_missed_bytes.lock().unwrap();
                *max_bytes = max_bytes.max(range.end - range.start);
            }
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            sink(&objects[location][range]);
        }
        Ok(())
    }

    fn prefetch(&self, _: ObjectLocation, range: Range<u64>) {
        self.prefetched.lock().unwrap().push(range);
    }

    fn sizes(&self, locations: &[ObjectLocation]) -> io::Result<Vec<u64>> {
        let objects = self.objects.lock().unwrap();
        Ok(locations.iter().map(|location| objects[location].len() as u64).collect())
    }

    fn create(
        &self,
        location: ObjectLocation,
        next_part: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        let mut object = Vec::new();
        while let Some(part) = next_part()? {
            object.extend(part);
        }
        assert!(self.objects.lock().unwrap().insert(location, object).is_none());
        Ok(())
    }
}
