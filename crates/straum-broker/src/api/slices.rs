//! Reads whose size depends on the broker's state. They run item by item, in as many jobs as it
//! takes to keep each one short, and an item is kept only if the request has the memory for it.

use std::sync::Arc;
use std::vec::IntoIter;

use kafka_protocol::protocol::Encodable;
use tokio::time::Instant;

use crate::api::call::{
    ApiCall, CloseConnection, GroupReadError, RequestContext, with_coordinator_timeout,
};
use crate::api::in_flight::BYTES_PER_ELEMENT;
use crate::broker::Broker;
use crate::broker::coordination::CoordinatorContext;
use crate::broker::jobs::{RequestScope, TIME_SLICE};

/// The memory for each byte of a message's encoding: about three bytes decoded, and one encoded.
const MEMORY_PER_ENCODED_BYTE: usize = 4;

/// A result whose memory is charged to its request.
pub(super) trait Weighed: Send + 'static {
    /// Returns the memory of this value and of its encoding, in bytes. `version` is the newest of
    /// the API, which has every field.
    fn memory_bytes(&self, version: i16) -> usize;
}

impl<T: Encodable + Send + 'static> Weighed for T {
    fn memory_bytes(&self, version: i16) -> usize {
        size_of::<T>() + MEMORY_PER_ENCODED_BYTE * self.compute_size(version).unwrap_or(0)
    }
}

/// A result that is not part of a response, and the memory that it owns, in bytes.
pub(super) struct Owning<T> {
    pub(super) value: T,
    pub(super) bytes: usize,
}

impl<T: Send + 'static> Weighed for Owning<T> {
    fn memory_bytes(&self, _: i16) -> usize {
        self.bytes
    }
}

/// A read in progress, which moves between its request and the broker's thread.
struct SlicedRead<I, T, F> {
    inputs: IntoIter<I>,
    outputs: Vec<T>,
    read: F,
    context: RequestContext,
    scope: Arc<RequestScope>,
    /// The memory that is reserved for the next outputs, in bytes.
    prepaid_bytes: usize,
    /// The memory that the next output needs in addition, in bytes.
    missing_bytes: usize,
}

impl<I, T: Weighed, F> SlicedRead<I, T, F> {
    fn new(call: &ApiCall, inputs: Vec<I>, read: F) -> Box<Self> {
        Box::new(Self {
            outputs: Vec::with_capacity(inputs.len()),
            inputs: inputs.into_iter(),
            read,
            context: call.context.clone(),
            scope: Arc::clone(&call.scope),
            prepaid_bytes: 0,
            missing_bytes: 0,
        })
    }

    /// Reads until the time slice is over, or the memory runs out.
    fn run_slice(
        mut self: Box<Self>,
        mut read: impl FnMut(&F, &RequestContext, &I) -> T,
    ) -> Box<Self> {
        let deadline = Instant::now() + TIME_SLICE;
        while let Some(input) = self.inputs.as_slice().first() {
            let output = read(&self.read, &self.context, input);
            let bytes = output.memory_bytes(self.context.newest_version);
            let missing_bytes = bytes.saturating_sub(self.prepaid_bytes);
            if !self.scope.memory.try_grow(missing_bytes) {
                self.missing_bytes = missing_bytes;
                break;
            }
            self.prepaid_bytes = self.prepaid_bytes.saturating_sub(bytes);
            self.outputs.push(output);
            self.inputs.next();
            if Instant::now() >= deadline {
                break;
            }
        }
        self
    }

    /// Waits for the memory of the next slice. Returns `false` if the read is complete.
    async fn prepare_slice(&mut self, call: &ApiCall) -> Result<bool, CloseConnection> {
        let memory = &self.scope.memory;
        call.expect_elements(memory.bytes() / BYTES_PER_ELEMENT);
        if self.missing_bytes > 0 {
            // Reserve ahead. Requests that each wait for one output at a time would neither finish
            // nor count as deadlocked.
            let step_bytes = (memory.bytes() / 4).min(memory.max_growth_bytes() / 2);
            let bytes = std::mem::take(&mut self.missing_bytes).max(step_bytes);
            call.reserve(bytes).await?;
            self.prepaid_bytes += bytes;
        }
        Ok(self.inputs.len() > 0)
    }
}

/// The size of a page of a list, in bytes: its ids, plus [`ENTRY_BYTES`] for each.
const PAGE_BYTES: usize = 256 * 1024;

/// The memory of a list's entry without its id, in bytes.
const ENTRY_BYTES: usize = 256;

/// Copies one page of a list that is ordered by id.
pub(super) fn take_page<'a, T>(entries: impl Iterator<Item = (&'a str, T)>) -> Vec<(String, T)> {
    let mut bytes = 0;
    let fits = |(id, _): &(&str, T)| {
        bytes += id.len() + ENTRY_BYTES;
        bytes <= PAGE_BYTES
    };
    entries.take_while(fits).map(|(id, entry)| (id.to_owned(), entry)).collect()
}

impl ApiCall {
    /// Reads a list page by page, and returns the entries that pass `keep`, which does not run on
    /// the broker's thread. `read_page` gets the last id of the previous page.
    pub(super) async fn read_list<
        T,
        E: From<CloseConnection>,
        F: Future<Output = Result<Vec<(String, T)>, E>>,
    >(
        &self,
        read_page: impl Fn(Option<String>) -> F,
        mut keep: impl FnMut(&str, &T) -> bool,
    ) -> Result<Vec<(String, T)>, E> {
        self.mark_large();
        self.reserve(PAGE_BYTES).await?;
        let mut kept = Vec::new();
        let mut last_id = None;
        loop {
            let mut page = read_page(last_id).await?;
            let Some((id, _)) = page.last() else { return Ok(kept) };
            last_id = Some(id.clone());
            page.retain(|(id, entry)| keep(id, entry));
            self.reserve(page.iter().map(|(id, _)| 2 * id.len() + ENTRY_BYTES).sum()).await?;
            kept.append(&mut page);
        }
    }

    /// Calls `read` for each input on the broker's thread. The outputs are durable, and after a
    /// read barrier each is linearizable, but they may come from different states.
    pub(super) async fn read_each<I, T, F>(
        &self,
        inputs: Vec<I>,
        read: F,
    ) -> Result<Vec<T>, CloseConnection>
    where
        I: Send + 'static,
        T: Weighed,
        F: Fn(&Broker, &RequestContext, &I) -> T + Send + 'static,
    {
        let mut sliced = SlicedRead::new(self, inputs, read);
        while sliced.prepare_slice(self).await? {
            let slice = |broker: &Broker| {
                sliced.run_slice(|read, context, input| read(broker, context, input))
            };
            sliced = self.server.broker.read_applied(slice).await?;
        }
        Ok(sliced.outputs)
    }

    /// Like [`read_each`](Self::read_each), in the group coordinator.
    pub(super) async fn read_each_in_coordinator<I, T, F>(
        &self,
        inputs: Vec<I>,
        read: F,
    ) -> Result<Vec<T>, GroupReadError>
    where
        I: Send + 'static,
        T: Weighed,
        F: Fn(&mut CoordinatorContext<'_>, &RequestContext, &I) -> T + Send + 'static,
    {
        let mut sliced = SlicedRead::new(self, inputs, read);
        while sliced.prepare_slice(self).await? {
            let slice = |coordinator: &mut CoordinatorContext<'_>| {
                sliced.run_slice(|read, context, input| read(coordinator, context, input))
            };
            sliced = with_coordinator_timeout(self.server.broker.run_in_coordinator(slice)).await?;
        }
        Ok(sliced.outputs)
    }

    /// Like [`read_each`](Self::read_each), for the partitions of topics.
    pub(super) async fn read_each_partition<N, P, T, F>(
        &self,
        topics: impl Iterator<Item = (N, Vec<P>)>,
        read: F,
    ) -> Result<impl Iterator<Item = (N, Vec<T>)>, CloseConnection>
    where
        N: Clone + Send + 'static,
        P: Send + 'static,
        T: Weighed,
        F: Fn(&Broker, &RequestContext, &N, &P) -> T + Send + 'static,
    {
        let mut counts = Vec::new();
        let mut inputs = Vec::new();
        for (name, partitions) in topics {
            counts.push((name.clone(), partitions.len()));
            inputs.extend(partitions.into_iter().map(|partition| (name.clone(), partition)));
        }
        let read = move |broker: &Broker, context: &_, (name, partition): &_| {
            read(broker, context, name, partition)
        };
        let mut outputs = self.read_each(inputs, read).await?.into_iter();
        Ok(counts
            .into_iter()
            .map(move |(name, count)| (name, outputs.by_ref().take(count).collect())))
    }
}
