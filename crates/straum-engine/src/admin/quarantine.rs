//! The directory within a storage where a repair keeps the files that it has replaced or given up.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use super::storage::{SegmentId, Storage, segment_id, segment_location};
use super::verify::Assessment;
use super::{Result, io_error};
use crate::files::FileSystem;
use crate::files::names::{sorted_segment_name, wal_segment_name};
use crate::objects::location::ObjectLocation;
use crate::offset::Position;
use crate::replica::segments::ListedSegment;

const PREFIX: &str = "quarantine/";

/// The quarantine of one repair. Its name within the storage is `quarantine/POINT-RESUMPTION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// The position of the first entry that the repair has given up.
    pub(super) point: Position,
    /// The position at which the repair has resumed the journal.
    pub(super) resumption: Position,
}

impl fmt::Display for Quarantine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}", self.point, self.resumption)
    }
}

impl FromStr for Quarantine {
    type Err = &'static str;

    fn from_str(name: &str) -> std::result::Result<Self, Self::Err> {
        let parse = || {
            let name = name.trim_end_matches('/');
            let (point, resumption) = name.strip_prefix(PREFIX).unwrap_or(name).split_once('-')?;
            Some(Self { point: point.parse().ok()?, resumption: resumption.parse().ok()? })
        };
        parse().ok_or("expected the name that the repair has printed, such as quarantine/304-312")
    }
}

impl Assessment {
    /// Puts everything that `segments` will supersede into the quarantine, and leaves it in place
    /// too. A broker that starts right after the commit may then delete it.
    pub(super) fn preserve(
        &self,
        segments: &[ListedSegment],
        quarantine: Quarantine,
    ) -> Result<()> {
        let directory = &quarantine.to_string();
        let preserved = match &self.view.storage {
            Storage::Directory(files) => {
                files.link_into(&self.superseded_files(segments), directory)
            }
            Storage::Bucket(bucket) => {
                let later = &self.view.later;
                let entries = later.entries.iter().chain(&self.view.unusable_entries);
                let mut objects = self.superseded_objects(segments);
                objects.extend(entries.copied().map(ObjectLocation::Entry));
                objects.extend(later.data_objects.union(&self.corrupt_objects));
                bucket.copy_into(&objects, directory)
            }
        };
        preserved.map_err(io_error(directory))
    }

    /// Deletes the segments that `segments` have superseded. Brokers delete what this leaves, so a
    /// failure does not matter. Entries and data objects are always left to them.
    pub(super) fn delete_superseded(&self, segments: &[ListedSegment]) {
        match &self.view.storage {
            Storage::Directory(files) => {
                for name in self.superseded_files(segments) {
                    files.remove(&name).ok();
                }
            }
            Storage::Bucket(bucket) => {
                let mut objects = self.superseded_objects(segments).into_iter();
                objects.try_for_each(|location| bucket.delete(location)).ok();
            }
        }
    }

    /// Returns the segments of the storage that are not among `segments`.
    fn unused_segments(&self, segments: &[ListedSegment]) -> impl Iterator<Item = SegmentId> {
        let used: BTreeSet<_> = segments.iter().map(|listed| segment_id(&listed.sorted)).collect();
        self.view.listing.segment_ids().filter(move |id| !used.contains(id))
    }

    fn superseded_files(&self, segments: &[ListedSegment]) -> Vec<String> {
        let retained: BTreeSet<_> =
            segments.iter().filter_map(|listed| listed.sorted.retained_wal_name()).collect();
        let wal_names = self.view.listing.wal_segments.iter().copied().map(wal_segment_name);
        let sorted_names = self
            .unused_segments(segments)
            .map(|(first, generation)| sorted_segment_name(first, generation));
        sorted_names.chain(wal_names.filter(|name| !retained.contains(name))).collect()
    }

    /// Omits the segments that brokers had replaced earlier, which are ordinary garbage.
    fn superseded_objects(&self, segments: &[ListedSegment]) -> Vec<ObjectLocation> {
        let existing: BTreeSet<_> = self.view.listing.segment_ids().collect();
        let written = segments.iter().map(|listed| segment_id(&listed.sorted));
        let rewritten: BTreeSet<_> =
            written.filter(|id| !existing.contains(id)).map(|(first, _)| first).collect();
        let is_superseded =
            |(first, _): &SegmentId| rewritten.contains(first) || *first >= self.view.tail_start();
        self.unused_segments(segments).filter(is_superseded).map(segment_location).collect()
    }
}
