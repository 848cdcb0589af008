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

use super::cluster_storage::ClusterStorage;
use super::ring::RING_ENTRIES;

/// The maximum number of concurrent reads of data objects.
const MAX_CONCURRENT_READS: usize = 32;
/// The maximum size of a read that covers several payloads, and of a gap between them, in bytes.
const MAX_MERGED_READ_BYTES: u64 = 2 << 20;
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

    /// Reads a byte range. One beyond the end of the object fails with `UnexpectedEof`, whichever
    /// error the provider has for it.
    async fn read_range(&self, location: ObjectLocation, range: Range<u64>) -> io::Result<Bytes> {
        let store = &self.0.objects;
        let path = self.0.objects.object_key(location);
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

impl BlockingObjectStore for AdminBucket {
    fn read(
        &self,
        parts: &[(ObjectLocation, Range<u64>)],
        sink: &mut dyn FnMut(&[u8]),
    ) -> io::Result<()> {
        let mut order: Vec<_> = (0..parts.len()).collect();
        order.sort_by_key(|index| (parts[*index].0, parts[*index].1.start));
        let mut reads = Vec::<(ObjectLocation, Range<u64>)>::new();
        let mut read_of_part = vec![0; parts.len()];
        for index in order {
            let (location, range) = &parts[index];
            match reads.last_mut() {
                Some((last_location, last))
                    if last_location == location
                        && range.start <= last.end + MAX_MERGED_GAP_BYTES
                        && range.end - last.start <= MAX_MERGED_READ_BYTES =>
                {
                    last.end = last.end.max(range.end);
                }
                _ => reads.push((*location, range.clone())),
            }
            read_of_part[index] = reads.len() - 1;
        }
        let requests =
            stream::iter(reads.clone()).map(|(location, range)| self.read_range(location, range));
        let fetched: Vec<_> = self
            .0
            .objects
            .runtime
            .block_on(requests.buffered(MAX_CONCURRENT_READS).try_collect())?;
        for ((_, range), read) in parts.iter().zip(read_of_part) {
            let [from, to] = [range.start, range.end]
                .map(|pos| straum_protocol::convert::lossless_cast(pos - reads[read].1.start));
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
