//! Objects beside a shared journal, for records that are too large for its entries. The journal has the place of such
//! a record, and it is read when somebody wants it.
//!
//! ```text
//! place = instance (8) number at: varints crc (4)
//! ```
//!
//! Data object *number* of the replica's *instance* holds records, end to end, and one begins at byte *at*. The crc is
//! of the instance, the number and *at* in 8 bytes each, and the record.

pub(crate) mod place;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::bytes::{ByteReader, put_varint};
use crate::chunk::budget::LogBudget;
use crate::chunk::frames::Frames;
use crate::chunk::threshold::{FoundRecord, Threshold};
use crate::errors::ReadError;
use crate::files::names::FileKind;
use crate::files::{Folder, ReadFile};
use crate::objects::place::StorePlace;
use crate::offset::Offset;
use crate::read::located::LocatedRecords;
use crate::read::{ColdLogId, ColdStorage, Piece, Records};
use crate::sorted::SortedSegments;
use crate::sorted::file::SortedSegment;

/// A store of objects. Any thread may use it, and waits for it.
pub trait Objects: Debug + Send + Sync {
    /// Reads parts of objects, and gives the bytes of each to `take`, in their order.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if an object is not there, [`io::ErrorKind::UnexpectedEof`] if one ends before, and errors
    /// of the store. Some parts may have been given.
    fn read(
        &self,
        parts: &[(StorePlace, Range<u64>)],
        take: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()>;

    /// The sizes of objects, in bytes.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if one is not there, and errors of the store.
    fn sizes(&self, places: &[StorePlace]) -> io::Result<Vec<u64>>;

    /// Creates an object of the parts that `next` returns, until that returns none. No other object has its place.
    ///
    /// # Errors
    /// The error of `next`, and errors of the store: the object may have been created.
    fn create(
        &self,
        place: StorePlace,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError>;
}

/// The place of a record in an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPlace {
    pub(crate) instance: u64,
    pub(crate) number: u64,
    pub(crate) at: u64,
    pub(crate) crc: u32,
}

impl RecordPlace {
    /// The place of a record, with its checksum.
    pub(crate) fn of(instance: u64, number: u64, at: u64, record: &[u8]) -> Self {
        let mut crc = crc32fast::Hasher::new();
        for number in [instance, number, at] {
            crc.update(&number.to_le_bytes());
        }
        crc.update(record);
        Self { instance, number, at, crc: crc.finalize() }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.instance.to_le_bytes());
        put_varint(self.number, out);
        put_varint(self.at, out);
        out.extend_from_slice(&self.crc.to_le_bytes());
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        let (instance, number) = (reader.u64()?, reader.varint()?);
        let place = Self { instance, number, at: reader.varint()?, crc: reader.u32()? };
        reader.is_empty().then_some(place)
    }

    fn object(&self) -> StorePlace {
        StorePlace::Data { instance: self.instance, number: self.number }
    }
}

/// Reads records by their places and sizes in bytes, and gives them to `take`, in their order.
///
/// # Errors
/// Errors of the store. [`ReadError::Damaged`] if a record is not the one that was put there; it may have been given
/// to `take`.
pub(crate) fn read_records(
    objects: &dyn Objects,
    places: &[(RecordPlace, u32)],
    take: &mut dyn FnMut(&[u8]),
) -> Result<(), ReadError> {
    let part = |(place, size_bytes): &(RecordPlace, u32)| {
        (place.object(), place.at..place.at.saturating_add((*size_bytes).into()))
    };
    let parts: Vec<_> = places.iter().map(part).collect();
    let (mut wanted, mut broken) = (places.iter(), None);
    let read = objects.read(&parts, &mut |bytes| {
        let Some((place, size_bytes)) = wanted.next() else { return };
        let is_it = bytes.len() == *size_bytes as usize
            && RecordPlace::of(place.instance, place.number, place.at, bytes) == *place;
        if !is_it {
            broken.get_or_insert(*place);
        }
        take(bytes);
    });
    if let Some(place) = broken {
        return Err(ReadError::Damaged { file: place.object().name(), byte: place.at });
    }
    read.map_err(|error| {
        let file = places.first().map_or_else(String::new, |(place, _)| place.object().name());
        ReadError::Io { file, error }
    })
}

/// The older records of a shared journal: its sorted segments, and the objects that these and its entries refer to.
#[derive(Debug)]
pub(crate) struct ObjectStorage {
    objects: Arc<dyn Objects>,
    pub(crate) sorted: SortedSegments<ObjectFolder>,
}

impl ObjectStorage {
    pub(crate) fn new(objects: Arc<dyn Objects>) -> Self {
        let sorted = SortedSegments::new(Arc::new(ObjectFolder(Arc::clone(&objects))));
        Self { objects, sorted }
    }
}

impl ColdStorage for ObjectStorage {
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        budget: LogBudget,
    ) -> Result<LocatedRecords, ReadError> {
        Ok(self.resolve(self.sorted.locate(log, from, budget)?.read()?)?.into())
    }

    fn search(
        &self,
        log: &ColdLogId,
        threshold: Threshold,
    ) -> Result<Option<FoundRecord>, ReadError> {
        self.sorted.search(log, threshold)
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn resolve(&self, records: Records) -> Result<Records, ReadError> {
        let mut resolved = Records::default();
        for piece in records.into_pieces() {
            resolved.push(if piece.refers() {
                Piece::Copied(fetch(&piece, &*self.objects)?)
            } else {
                piece
            });
        }
        Ok(resolved)
    }
}

/// The records of a piece, with the bytes of those that lie in objects.
fn fetch(piece: &Piece, objects: &dyn Objects) -> Result<Frames, ReadError> {
    let mut places = Vec::new();
    let mut records = piece.records();
    while let Some((record, in_object)) = records.next_with_size() {
        let Some(size_bytes) = in_object else { continue };
        let place = RecordPlace::read(record.bytes).ok_or_else(|| ReadError::Damaged {
            file: "the journal".into(),
            byte: record.offset,
        })?;
        places.push((place, size_bytes));
    }
    let mut frames = Frames::of(piece.first_offset(), piece.size_bytes());
    let mut records = piece.records();
    read_records(objects, &places, &mut |bytes| {
        while let Some((record, in_object)) = records.next_with_size() {
            if in_object.is_some() {
                frames.push(record.count, record.time_ms, bytes);
                break;
            }
            frames.push(record.count, record.time_ms, record.bytes);
        }
    })?;
    for record in records {
        frames.push(record.count, record.time_ms, record.bytes);
    }
    Ok(frames)
}

/// A folder of sorted segments, each of which is an object.
#[derive(Debug)]
pub(crate) struct ObjectFolder(pub(crate) Arc<dyn Objects>);

#[derive(Debug)]
pub(crate) struct SegmentObject {
    objects: Arc<dyn Objects>,
    place: StorePlace,
}

impl Folder for ObjectFolder {
    type File = SegmentObject;

    fn open(&self, name: &str) -> io::Result<SegmentObject> {
        let FileKind::Sorted(first_position, generation) = FileKind::of(name) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let place = StorePlace::Segment { first_position, generation };
        Ok(SegmentObject { objects: Arc::clone(&self.0), place })
    }
}

impl ReadFile for SegmentObject {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let part = (self.place, at..at + buffer.len() as u64);
        self.objects.read(&[part], &mut |bytes| {
            let length = bytes.len().min(buffer.len());
            buffer[..length].copy_from_slice(&bytes[..length]);
        })
    }

    fn append_at(&self, at: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let part = (self.place, at..at + size_bytes as u64);
        self.objects.read(&[part], &mut |bytes| buffer.extend_from_slice(bytes))
    }
}

/// A sorted segment in memory.
#[derive(Clone, Debug)]
pub(crate) struct SegmentInMemory {
    pub(crate) sorted: SortedSegment,
    pub(crate) bytes: Arc<Vec<u8>>,
}

impl Folder for SegmentInMemory {
    type File = Self;

    fn open(&self, _: &str) -> io::Result<Self> {
        Ok(self.clone())
    }
}

impl ReadFile for SegmentInMemory {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.bytes.get(at..));
        let wanted = from.and_then(|bytes| bytes.get(..buffer.len()));
        buffer.copy_from_slice(wanted.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// Objects for tests.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct ObjectsInMemory(
    pub(crate) std::sync::Mutex<std::collections::HashMap<StorePlace, Vec<u8>>>,
);

#[cfg(test)]
impl Objects for ObjectsInMemory {
    fn read(
        &self,
        parts: &[(StorePlace, Range<u64>)],
        take: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let all = self.0.lock().unwrap();
        for (place, range) in parts {
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            take(&all[place][range]);
        }
        Ok(())
    }

    fn sizes(&self, places: &[StorePlace]) -> io::Result<Vec<u64>> {
        let all = self.0.lock().unwrap();
        Ok(places.iter().map(|place| all[place].len() as u64).collect())
    }

    fn create(
        &self,
        place: StorePlace,
        next: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        let mut object = Vec::new();
        while let Some(part) = next()? {
            object.extend(part);
        }
        assert!(self.0.lock().unwrap().insert(place, object).is_none());
        Ok(())
    }
}
