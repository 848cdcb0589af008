//! An in-memory store with immutable objects and a ring buffer of the latest entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use straum_engine::replica::{
    BlockingObjectStore, ObjectLocation, PutResponse, referenced_table_objects,
};
use straum_engine::{Position, ReadError};

/// The number of entries that the store retains.
pub(crate) const RETAINED_ENTRIES: u64 = 128;

/// A guarantee that the store or the replicas' driver deliberately violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// A put overwrites the existing entry at its position.
    OverwritesEntry,
    /// A put at an occupied position reports that it created the entry.
    ReportsExistingAsCreated,
    /// An overwritten entry appears never to have existed, and can be created again.
    ForgetsEntries,
    /// A put is acknowledged before the object exists.
    AcknowledgesEarly,
    /// Every old object is deleted, even if it is still referenced.
    DeletesLiveObjects,
    /// Half of the reads miss the newest entry.
    ReadsStale,
    /// All replicas use the same instance id.
    ReusesInstanceId,
    /// An entry is created although a table object that it refers to is lost.
    IgnoresMissingObjects,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedStore(Arc<Mutex<StoreContents>>);

#[derive(Debug, Default)]
pub(crate) struct StoreContents {
    /// The ring buffer of entries, keyed by position modulo `RETAINED_ENTRIES`.
    entries: BTreeMap<u64, (Position, Arc<[u8]>)>,
    pub(crate) objects: BTreeMap<ObjectLocation, Arc<[u8]>>,
    /// The uploaded table objects that no entry refers to. A failover can lose them.
    pub(crate) volatile: BTreeSet<ObjectLocation>,
    /// The number of entries that were rejected for a missing object.
    pub(crate) rejected_entries: usize,
    /// The creation time of each object.
    created_at_ns: BTreeMap<ObjectLocation, u64>,
    pub(crate) now_ns: u64,
    /// The objects that were deleted.
    pub(crate) removed: BTreeSet<ObjectLocation>,
    /// One in this many direct [`BlockingObjectStore`] calls fails, or none if 0.
    pub(crate) fails_one_in: u64,
    request_count: u64,
    pub(crate) bug: Option<InjectedBug>,
}

pub(crate) enum LookupResult {
    Found(Arc<[u8]>),
    NotFound,
    Overwritten,
}

impl SimulatedStore {
    /// Counts a request and returns whether it should fail.
    fn should_fail(&self) -> bool {
        let mut contents = self.contents();
        contents.request_count += 1;
        contents.fails_one_in > 0 && contents.request_count.is_multiple_of(contents.fails_one_in)
    }

    pub(crate) fn contents(&self) -> MutexGuard<'_, StoreContents> {
        self.0.lock().unwrap()
    }

    /// Creates an object if it does not exist.
    pub(crate) fn put(&self, location: ObjectLocation, bytes: Arc<[u8]>) -> PutResponse {
        let mut contents = self.contents();
        let ObjectLocation::Entry(position) = location else {
            let is_new = !contents.objects.contains_key(&location);
            if is_new && location.table_object().is_some() {
                contents.volatile.insert(location);
            }
            contents.objects.entry(location).or_insert(bytes);
            let now_ns = contents.now_ns;
            contents.created_at_ns.entry(location).or_insert(now_ns);
            return if is_new { PutResponse::Created } else { PutResponse::AlreadyExists };
        };
        let referenced = referenced_table_objects(&bytes, position).unwrap_or_default();
        if referenced.iter().any(|object| !contents.objects.contains_key(&object.location()))
            && contents.bug != Some(InjectedBug::IgnoresMissingObjects)
        {
            contents.rejected_entries += 1;
            return PutResponse::MissingObject;
        }
        let slot = position % RETAINED_ENTRIES;
        let current = contents.entries.get(&slot).map(|(current, _)| *current);
        if current.is_some_and(|current| current >= position) {
            match contents.bug {
                Some(InjectedBug::OverwritesEntry) if current == Some(position) => {}
                Some(InjectedBug::ForgetsEntries) if current > Some(position) => {
                    return PutResponse::Created;
                }
                Some(InjectedBug::ReportsExistingAsCreated) => return PutResponse::Created,
                _ => return PutResponse::AlreadyExists,
            }
        } else {
            let follows = current.map_or(position < RETAINED_ENTRIES, |previous| {
                previous + RETAINED_ENTRIES == position
            });
            assert!(follows, "the journal has a gap");
        }
        contents.entries.insert(slot, (position, bytes));
        for object in referenced {
            contents.volatile.remove(&object.location());
        }
        PutResponse::Created
    }

    /// Loses all that a failover of a database may lose.
    pub(crate) fn fail_over(&self) {
        let mut contents = self.contents();
        while let Some(location) = contents.volatile.pop_first() {
            contents.objects.remove(&location);
            contents.created_at_ns.remove(&location);
        }
    }

    pub(crate) fn get(&self, location: ObjectLocation) -> LookupResult {
        let contents = self.contents();
        let ObjectLocation::Entry(position) = location else {
            return contents
                .objects
                .get(&location)
                .map_or(LookupResult::NotFound, |bytes| LookupResult::Found(bytes.clone()));
        };
        let is_newest = |current| contents.entries.values().all(|(other, _)| *other <= current);
        match contents.entries.get(&(position % RETAINED_ENTRIES)) {
            Some((current, _))
                if contents.bug == Some(InjectedBug::ReadsStale)
                    && contents.now_ns.is_multiple_of(2)
                    && is_newest(*current) =>
            {
                LookupResult::NotFound
            }
            Some((current, bytes)) if *current == position => LookupResult::Found(bytes.clone()),
            Some((current, _))
                if *current > position && contents.bug != Some(InjectedBug::ForgetsEntries) =>
            {
                LookupResult::Overwritten
            }
            _ => LookupResult::NotFound,
        }
    }

    /// Returns the objects that are at least `age_ns` old.
    pub(crate) fn objects_older_than(&self, age_ns: u64) -> Vec<ObjectLocation> {
        let contents = self.contents();
        let is_old = |created_at_ns: u64| created_at_ns + age_ns <= contents.now_ns;
        let old =
            contents.created_at_ns.iter().filter(|(_, created_at_ns)| is_old(**created_at_ns));
        old.map(|(location, _)| *location).collect()
    }

    pub(crate) fn remove(&self, locations: &[ObjectLocation]) {
        let mut contents = self.contents();
        for location in locations {
            contents.created_at_ns.remove(location);
            if contents.objects.remove(location).is_some() {
                contents.removed.insert(*location);
            }
        }
    }

    /// Returns the number of entries ever created.
    pub(crate) fn entry_count(&self) -> u64 {
        self.contents().entries.values().map(|(position, _)| position + 1).max().unwrap_or(0)
    }

    pub(crate) fn segments(&self) -> Vec<(ObjectLocation, u64)> {
        let contents = self.contents();
        let segments = contents
            .objects
            .iter()
            .filter(|(location, _)| matches!(location, ObjectLocation::Segment { .. }));
        segments.map(|(location, bytes)| (*location, bytes.len() as u64)).collect()
    }
}

impl BlockingObjectStore for SimulatedStore {
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        for (location, range) in parts {
            let object = {
                if self.should_fail() {
                    return Err(io::Error::other("injected read failure"));
                }
                self.contents().objects.get(location).cloned().ok_or(io::ErrorKind::NotFound)?
            };
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            sink(object.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        Ok(())
    }

    fn sizes(&self, locations: &[ObjectLocation]) -> io::Result<Vec<u64>> {
        if self.should_fail() {
            return Err(io::Error::other("injected request failure"));
        }
        let contents = self.contents();
        let size = |location| Some(contents.objects.get(location)?.len() as u64);
        let sizes: Option<_> = locations.iter().map(size).collect();
        sizes.ok_or_else(|| io::ErrorKind::NotFound.into())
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
        assert_eq!(
            self.put(location, object.into()),
            PutResponse::Created,
            "the object key is already in use"
        );
        self.contents().volatile.remove(&location);
        if self.should_fail() {
            let error = io::Error::other("injected loss of the put response");
            return Err(ReadError::Io { file: location.object_key(), error });
        }
        Ok(())
    }
}
