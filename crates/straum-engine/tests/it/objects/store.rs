//! A store in memory: objects that are created and never change, and a ring of the last entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use straum_engine::shared::{Objects, PutAnswer, StorePlace};
use straum_engine::{Position, ReadError};

/// The number of entries that the store keeps.
pub(crate) const KEPT_ENTRIES: u64 = 128;

/// A promise that is not kept: by the store, or by who drives the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mistake {
    /// An entry takes the place of the one that is there.
    OverwritesEntry,
    /// A put at a taken position is answered as if it had created the entry.
    CallsTakenCreated,
    /// An entry that has made room for a later one looks as if it had never been there, and can be created again.
    ForgetsEntries,
    /// An object is called there some time before it is.
    AnswersTooEarly,
    /// An object goes as soon as it is old, whoever needs it.
    RemovesAllOld,
    /// Half of the time the newest entry is not found.
    ReadsStale,
    /// All replicas live the same life.
    ReusesLife,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Store(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
pub(crate) struct Contents {
    entries: BTreeMap<u64, (Position, Arc<[u8]>)>,
    pub(crate) objects: BTreeMap<StorePlace, Arc<[u8]>>,
    /// When each of them came, and what time it is.
    came_ns: BTreeMap<StorePlace, u64>,
    pub(crate) now_ns: u64,
    /// The objects that were removed.
    pub(crate) removed: BTreeSet<StorePlace>,
    /// Of what is not asked through a replica, one in so many fails; none if 0.
    pub(crate) fails_one_in: u64,
    asked: u64,
    pub(crate) mistake: Option<Mistake>,
}

pub(crate) enum Found {
    Value(Arc<[u8]>),
    Absent,
    Gone,
}

impl Store {
    /// Whether what is asked now is to fail.
    fn fails(&self) -> bool {
        let mut contents = self.contents();
        contents.asked += 1;
        contents.fails_one_in > 0 && contents.asked.is_multiple_of(contents.fails_one_in)
    }

    pub(crate) fn contents(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    /// Puts a value if there is none.
    pub(crate) fn put(&self, place: StorePlace, bytes: Arc<[u8]>) -> PutAnswer {
        let mut contents = self.contents();
        let StorePlace::Entry(position) = place else {
            let is_new = !contents.objects.contains_key(&place);
            contents.objects.entry(place).or_insert(bytes);
            let now_ns = contents.now_ns;
            contents.came_ns.entry(place).or_insert(now_ns);
            return if is_new { PutAnswer::Created } else { PutAnswer::Taken };
        };
        let slot = position % KEPT_ENTRIES;
        let there = contents.entries.get(&slot).map(|(there, _)| *there);
        if there.is_some_and(|there| there >= position) {
            match contents.mistake {
                Some(Mistake::OverwritesEntry) if there == Some(position) => {}
                Some(Mistake::ForgetsEntries) if there > Some(position) => {
                    return PutAnswer::Created;
                }
                Some(Mistake::CallsTakenCreated) => return PutAnswer::Created,
                _ => return PutAnswer::Taken,
            }
        } else {
            let follows = there.map_or(position < KEPT_ENTRIES, |it| it + KEPT_ENTRIES == position);
            assert!(follows, "entries have a hole");
        }
        contents.entries.insert(slot, (position, bytes));
        PutAnswer::Created
    }

    pub(crate) fn get(&self, place: StorePlace) -> Found {
        let contents = self.contents();
        let StorePlace::Entry(position) = place else {
            return contents
                .objects
                .get(&place)
                .map_or(Found::Absent, |it| Found::Value(it.clone()));
        };
        let is_newest = |there| contents.entries.values().all(|(other, _)| *other <= there);
        match contents.entries.get(&(position % KEPT_ENTRIES)) {
            Some((there, _))
                if contents.mistake == Some(Mistake::ReadsStale)
                    && contents.now_ns.is_multiple_of(2)
                    && is_newest(*there) =>
            {
                Found::Absent
            }
            Some((there, bytes)) if *there == position => Found::Value(bytes.clone()),
            Some((there, _))
                if *there > position && contents.mistake != Some(Mistake::ForgetsEntries) =>
            {
                Found::Gone
            }
            _ => Found::Absent,
        }
    }

    /// The objects that have been there for so long.
    pub(crate) fn old(&self, age_ns: u64) -> Vec<StorePlace> {
        let contents = self.contents();
        let is_old = |came_ns: u64| came_ns + age_ns <= contents.now_ns;
        let old = contents.came_ns.iter().filter(|(_, came_ns)| is_old(**came_ns));
        old.map(|(place, _)| *place).collect()
    }

    pub(crate) fn remove(&self, places: &[StorePlace]) {
        let mut contents = self.contents();
        for place in places {
            contents.came_ns.remove(place);
            if contents.objects.remove(place).is_some() {
                contents.removed.insert(*place);
            }
        }
    }

    /// How many entries there ever were.
    pub(crate) fn entries(&self) -> u64 {
        self.contents().entries.values().map(|(position, _)| position + 1).max().unwrap_or(0)
    }

    pub(crate) fn segments(&self) -> Vec<(StorePlace, u64)> {
        let contents = self.contents();
        let segments = contents
            .objects
            .iter()
            .filter(|(place, _)| matches!(place, StorePlace::Segment { .. }));
        segments.map(|(place, bytes)| (*place, bytes.len() as u64)).collect()
    }
}

impl Objects for Store {
    fn read(
        &self,
        parts: &[(StorePlace, Range<u64>)],
        take: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        for (place, range) in parts {
            let object = {
                if self.fails() {
                    return Err(io::Error::other("this read fails"));
                }
                self.contents().objects.get(place).cloned().ok_or(io::ErrorKind::NotFound)?
            };
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            take(object.get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        Ok(())
    }

    fn sizes(&self, places: &[StorePlace]) -> io::Result<Vec<u64>> {
        if self.fails() {
            return Err(io::Error::other("this request fails"));
        }
        let contents = self.contents();
        let size = |place| Some(contents.objects.get(place)?.len() as u64);
        let sizes: Option<_> = places.iter().map(size).collect();
        sizes.ok_or_else(|| io::ErrorKind::NotFound.into())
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
        assert_eq!(self.put(place, object.into()), PutAnswer::Created, "a name is taken");
        if self.fails() {
            let error = io::Error::other("the answer to this put is lost");
            return Err(ReadError::Io { file: place.name(), error });
        }
        Ok(())
    }
}
