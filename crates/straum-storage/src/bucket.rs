//! A cluster's storage as `straum storage` uses it: with blocking calls, and tuned for reading and
//! writing everything once.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{Error, ObjectStoreExt};
use straum_engine::admin::{Bucket, StoredEntry};
use straum_engine::replica::{BlockingObjectStore, JournalEnd, ObjectLocation};
use straum_engine::{Position, ReadError};
use straum_protocol::convert::lossless_cast;

use super::cluster_storage::ClusterStorage;
use super::ring::RING_ENTRIES;

/// The maximum number of concurrent reads of data objects.
const MAX_CONCURRENT_READS: usize = 32;

/// The maximum size of a read that covers several payloads, in bytes.
const MAX_MERGED_READ_BYTES: u64 = 2 << 20;

/// The maximum gap between two payloads that one read covers, in bytes.
const MAX_MERGED_GAP_BYTES: u64 = 16 << 10;

/// The maximum number of parts of a segment that are uploaded concurrently.
const MAX_CONCURRENT_PARTS: usize = 3;

/// A [`ClusterStorage`] for the engine's [`admin`](straum_engine::admin) operations.
#[derive(Debug)]
pub struct AdminBucket(pub ClusterStorage);

impl AdminBucket {
    fn block_on<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        Ok(self.0.objects.runtime.block_on(request)?)
    }

    /// Reads a byte range. A range beyond the end of the object fails with `UnexpectedEof`,
    /// whichever error the provider has for it.
    async fn read_range(&self, location: ObjectLocation, range: Range<u64>) -> io::Result<Bytes> {
        let store = &self.0.objects;
        let path = store.object_key(location);
        let result = match location {
            ObjectLocation::Segment { .. } => store.read_range(location, range.clone()).await,
            _ => store.inner.get_range(&path, range.clone()).await.map_err(io::Error::from),
        };
        match result {
            Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    || !store.inner.head(&path).await.is_ok_and(|meta| meta.size < range.end) =>
            {
                Err(error)
            }
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// One request that covers neighboring parts of an object.
struct MergedRead {
    location: ObjectLocation,
    range: Range<u64>,
}

/// The requests that cover a list of parts.
struct ReadPlan {
    reads: Vec<MergedRead>,
    /// For each part, the index of the read that covers it.
    read_of_part: Vec<usize>,
}

impl ReadPlan {
    fn new(parts: &[(ObjectLocation, Range<u64>)]) -> Self {
        let mut sorted: Vec<_> = parts.iter().enumerate().collect();
        sorted.sort_by_key(|(_, (location, range))| (*location, range.start));

        let mut reads = Vec::<MergedRead>::new();
        let mut read_of_part = vec![0; parts.len()];
        for (index, (location, range)) in sorted {
            match reads.last_mut() {
                Some(last)
                    if last.location == *location
                        && range.start <= last.range.end + MAX_MERGED_GAP_BYTES
                        && range.end - last.range.start <= MAX_MERGED_READ_BYTES =>
                {
                    last.range.end = last.range.end.max(range.end);
                }
                _ => reads.push(MergedRead { location: *location, range: range.clone() }),
            }
            read_of_part[index] = reads.len() - 1;
        }
        Self { reads, read_of_part }
    }
}

impl BlockingObjectStore for AdminBucket {
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let ReadPlan { reads, read_of_part } = ReadPlan::new(parts);
        let requests = stream::iter(&reads)
            .map(|read| self.read_range(read.location, read.range.clone()))
            .buffered(MAX_CONCURRENT_READS);
        let fetched: Vec<_> = self.0.objects.runtime.block_on(requests.try_collect())?;

        for ((_, range), read) in parts.iter().zip(read_of_part) {
            let read_start = reads[read].range.start;
            let from: usize = lossless_cast(range.start - read_start);
            let to: usize = lossless_cast(range.end - read_start);
            sink(&fetched[read][from..to]);
        }
        Ok(())
    }

    fn prefetch(&self, location: ObjectLocation, range: Range<u64>) {
        self.0.objects.prefetch(location, range);
    }

    fn sizes(&self, locations: &[ObjectLocation]) -> io::Result<Vec<u64>> {
        self.0.objects.sizes(locations)
    }

    fn create(
        &self,
        location: ObjectLocation,
        next_part: &mut dyn FnMut() -> Result<Option<Vec<u8>>, ReadError>,
    ) -> Result<(), ReadError> {
        self.0.objects.upload(location, MAX_CONCURRENT_PARTS, next_part)
    }
}

impl Bucket for AdminBucket {
    fn object_key(&self, location: ObjectLocation) -> String {
        self.0.object_name(location)
    }

    fn list_segments(&self) -> io::Result<Vec<(ObjectLocation, u64)>> {
        self.block_on(self.0.list_segments())
    }

    fn ring_entries(&self) -> Option<u64> {
        (!self.0.profile.has_database()).then_some(RING_ENTRIES)
    }

    fn get_entries(&self, positions: Range<Position>) -> io::Result<Vec<StoredEntry>> {
        self.block_on(self.0.journal.read_stored(positions))
    }

    fn find_entry_after(&self, position: Position) -> io::Result<Option<Position>> {
        self.block_on(self.0.journal.find_entry_after(position))
    }

    fn put_entry(&self, position: Position, entry: Vec<u8>) -> io::Result<bool> {
        self.block_on(self.0.journal.append_anchor(position, entry.into()))
    }

    fn halt_reason(&self) -> io::Result<Option<String>> {
        self.block_on(self.0.journal.halt_reason())
    }

    fn rejects_end(&self, end: JournalEnd) -> io::Result<bool> {
        self.block_on(self.0.journal.rejects_end(end))
    }

    fn copy_into(&self, location: ObjectLocation, directory: &str) -> io::Result<()> {
        let store = &self.0.objects;
        let target = store.key_for_name(&format!("{directory}/{}", self.object_key(location)));
        if let ObjectLocation::Entry(position) = location {
            let Some(entry) = self.block_on(self.0.journal.read_raw(position))? else {
                return Ok(());
            };
            return self.block_on(store.inner.put(&target, entry.into())).map(drop);
        }
        // Not every provider can copy on the server. Reading in parts bounds the memory use.
        store.runtime.block_on(async {
            let mut parts = match store.inner.get(&store.object_key(location)).await {
                Err(Error::NotFound { .. }) => return Ok(()),
                found => found?.into_stream(),
            };
            let mut writer =
                object_store::buffered::BufWriter::new(Arc::clone(&store.inner), target)
                    .with_max_concurrency(MAX_CONCURRENT_PARTS);
            while let Some(part) = parts.try_next().await? {
                writer.put(part).await?;
            }
            tokio::io::AsyncWriteExt::shutdown(&mut writer).await
        })
    }

    fn delete(&self, location: ObjectLocation) -> io::Result<()> {
        let store = &self.0.objects;
        match location {
            ObjectLocation::Entry(position) => self.block_on(self.0.journal.delete(position)),
            _ => self.block_on(store.delete_object(&store.object_key(location))),
        }
    }
}
