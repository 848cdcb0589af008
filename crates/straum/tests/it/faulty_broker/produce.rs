//! Bugs in `Produce`. They affect only batches from idempotent producers, and never trigger on a
//! retry.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::slice;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};

use super::batch::RawBatch;
use super::bugs::Bug;
use super::connection::{ForwardFn, NoResponseReason};
use super::state::{BugInjector, PartitionKey, WithheldBatch};

/// The delay before a rejection, which gives the producer time to send further batches.
const REJECTION_DELAY: Duration = Duration::from_millis(100);

/// A `Produce` request, with the partitions for which the bug has triggered.
struct InterceptedProduce<'a> {
    bug: Bug,
    injector: &'a BugInjector,
    request: ProduceRequest,
    batches: BTreeMap<PartitionKey, RawBatch>,
    triggered: BTreeSet<PartitionKey>,
    /// The partitions whose batch is a retry.
    retried: BTreeSet<PartitionKey>,
}

pub(crate) fn handle_produce(
    bug: Bug,
    injector: &BugInjector,
    request: ProduceRequest,
    forward: &mut ForwardFn<ProduceRequest>,
) -> Result<ProduceResponse, NoResponseReason> {
    let intercepted = InterceptedProduce::new(bug, injector, request);
    let batches = intercepted.batches.clone();
    let forward: &mut ForwardFn<ProduceRequest> = &mut |request| {
        let mut response = forward(request)?;
        for (key, result) in partition_responses(&mut response) {
            if let (0, Some(batch)) = (result.error_code, batches.get(&key)) {
                let end = result.base_offset + i64::from(batch.record_count());
                injector.state().record_end_offset(key, end);
            }
        }
        Ok(response)
    };
    match bug {
        Bug::RejectAppended => Ok(intercepted.append_but_report_error(forward)?),
        Bug::AppendTwice => Ok(intercepted.append_twice(forward)?),
        Bug::NewOffsetForDuplicate => intercepted.new_offset_for_duplicate(forward),
        Bug::NeverRespond => intercepted.never_respond(forward),
        Bug::AbortInOnePartition => Ok(intercepted.abort_in_one_partition(forward)?),
        _ => Ok(intercepted.withhold(forward)?),
    }
}

impl<'a> InterceptedProduce<'a> {
    fn new(bug: Bug, injector: &'a BugInjector, request: ProduceRequest) -> Self {
        let mut batches = BTreeMap::new();
        for topic in &request.topic_data {
            for data in &topic.partition_data {
                if let Some(batch) = RawBatch::parse_idempotent(data.records.as_ref()) {
                    batches.insert((topic.name.clone(), data.index), batch);
                }
            }
        }
        let mut triggered = BTreeSet::new();
        let mut retried = BTreeSet::new();
        let mut state = injector.state();
        for (key, batch) in &batches {
            if !state.record_batch(key, batch) {
                retried.insert(key.clone());
            } else if state.should_trigger(bug) {
                triggered.insert(key.clone());
            }
        }
        Self { bug, injector, request, batches, triggered, retried }
    }

    fn abort_in_one_partition(
        self,
        forward: &mut ForwardFn<ProduceRequest>,
    ) -> io::Result<ProduceResponse> {
        let mut response = forward(&self.request)?;
        for (key, result) in partition_responses(&mut response) {
            if result.error_code == 0 && self.triggered.contains(&key) {
                self.injector.state().falsely_aborted.insert((key, result.base_offset));
            }
        }
        Ok(response)
    }

    fn append_but_report_error(
        self,
        forward: &mut ForwardFn<ProduceRequest>,
    ) -> io::Result<ProduceResponse> {
        let mut response = forward(&self.request)?;
        for (key, result) in partition_responses(&mut response) {
            if self.triggered.contains(&key) {
                *result = invalid_record_response(key.1);
            }
        }
        Ok(response)
    }

    fn append_twice(
        mut self,
        forward: &mut ForwardFn<ProduceRequest>,
    ) -> io::Result<ProduceResponse> {
        let response = forward(&self.request)?;
        if !self.triggered.is_empty() {
            retain_partitions(&mut self.request, |key, records| {
                let Some(batch) = self.batches.get_mut(key) else { return false };
                batch.clear_producer();
                *records = Some(RawBatch::concat(slice::from_ref(batch)));
                self.triggered.contains(key)
            });
            forward(&self.request)?;
        }
        Ok(response)
    }

    fn new_offset_for_duplicate(
        self,
        forward: &mut ForwardFn<ProduceRequest>,
    ) -> Result<ProduceResponse, NoResponseReason> {
        let mut response = forward(&self.request)?;
        if !self.triggered.is_empty() {
            return Err(NoResponseReason::Close);
        }
        for (key, result) in partition_responses(&mut response) {
            if result.error_code == 0 && self.retried.contains(&key) {
                result.base_offset = self.injector.state().end_offset(&key);
            }
        }
        Ok(response)
    }

    fn never_respond(
        self,
        forward: &mut ForwardFn<ProduceRequest>,
    ) -> Result<ProduceResponse, NoResponseReason> {
        let mut state = self.injector.state();
        state.stalled.extend(self.triggered);
        let is_stalled = self.batches.keys().any(|key| state.stalled.contains(key));
        drop(state);
        if is_stalled { Err(NoResponseReason::Hang) } else { Ok(forward(&self.request)?) }
    }

    /// Withholds batches from the broker and fabricates their responses. Renumbers the producer's
    /// later batches, so that the broker sees no sequence gap.
    fn withhold(mut self, forward: &mut ForwardFn<ProduceRequest>) -> io::Result<ProduceResponse> {
        let rejects = self.bug == Bug::RejectAndContinue;
        if rejects && !self.triggered.is_empty() {
            thread::sleep(REJECTION_DELAY);
        }
        let mut fabricated = Vec::new();
        retain_partitions(&mut self.request, |key, records| {
            let Some(batch) = self.batches.get_mut(key) else { return true };
            let mut state = self.injector.state();
            let sequence = batch.base_sequence();
            let count = batch.record_count();
            let offset = state.end_offset(key);
            let withheld = &mut state.producer_state(key, batch).withheld;
            if self.triggered.contains(key) {
                withheld.push(WithheldBatch { sequence, count, offset });
            }
            if let Some(withheld) = withheld.iter().find(|withheld| withheld.sequence == sequence) {
                let ack = PartitionProduceResponse::default().with_index(key.1);
                let ack = ack.with_base_offset(withheld.offset);
                fabricated.push((
                    key.clone(),
                    if rejects { invalid_record_response(key.1) } else { ack },
                ));
                return false;
            }
            let before = withheld.iter().filter(|withheld| withheld.sequence < sequence);
            batch.set_base_sequence(sequence - before.map(|withheld| withheld.count).sum::<i32>());
            *records = Some(RawBatch::concat(slice::from_ref(batch)));
            true
        });
        let mut response = if self.request.topic_data.is_empty() {
            ProduceResponse::default()
        } else {
            forward(&self.request)?
        };
        for (key, result) in fabricated {
            add_partition_response(&mut response, key, result);
        }
        Ok(response)
    }
}

/// Retains only the partitions for which `keep` returns true. `keep` may modify their records.
fn retain_partitions(
    request: &mut ProduceRequest,
    mut keep: impl FnMut(&PartitionKey, &mut Option<Bytes>) -> bool,
) {
    for topic in &mut request.topic_data {
        topic.partition_data.retain_mut(|data| {
            let key = (topic.name.clone(), data.index);
            keep(&key, &mut data.records)
        });
    }
    request.topic_data.retain(|topic| !topic.partition_data.is_empty());
}

fn partition_responses(
    response: &mut ProduceResponse,
) -> impl Iterator<Item = (PartitionKey, &mut PartitionProduceResponse)> {
    response.responses.iter_mut().flat_map(|topic| {
        let name = topic.name.clone();
        let partitions = topic.partition_responses.iter_mut();
        partitions.map(move |result| ((name.clone(), result.index), result))
    })
}

fn add_partition_response(
    response: &mut ProduceResponse,
    (name, _): PartitionKey,
    result: PartitionProduceResponse,
) {
    match response.responses.iter_mut().find(|topic| topic.name == name) {
        Some(topic) => topic.partition_responses.push(result),
        None => response.responses.push(
            TopicProduceResponse::default().with_name(name).with_partition_responses(vec![result]),
        ),
    }
}

fn invalid_record_response(index: i32) -> PartitionProduceResponse {
    PartitionProduceResponse::default()
        .with_index(index)
        .with_error_code(ResponseError::InvalidRecord.code())
        .with_base_offset(-1)
}
