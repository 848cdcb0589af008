//! Bugs in `Produce`. They strike batches of idempotent producers, and never one that is sent again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::slice;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};

use super::batch::Batch;
use super::bugs::Bug;
use super::connection::{Ask, NoResponse};
use super::memory::{Log, Planted, Withheld};

/// The delay of a refusal. The producer has sent more by then.
const REFUSAL: Duration = Duration::from_millis(100);

/// A request, and the logs where the bug strikes it.
struct Produced<'a> {
    bug: Bug,
    planted: &'a Planted,
    request: ProduceRequest,
    batches: BTreeMap<Log, Batch>,
    struck: BTreeSet<Log>,
    /// The logs to which a batch is sent again.
    again: BTreeSet<Log>,
}

pub(crate) fn spoil(
    bug: Bug,
    planted: &Planted,
    request: ProduceRequest,
    ask: &mut Ask<ProduceRequest>,
) -> Result<ProduceResponse, NoResponse> {
    let produced = Produced::new(bug, planted, request);
    let batches = produced.batches.clone();
    let ask: &mut Ask<ProduceRequest> = &mut |request| {
        let mut response = ask(request)?;
        for (log, answer) in answers(&mut response) {
            if let (0, Some(batch)) = (answer.error_code, batches.get(&log)) {
                let end = answer.base_offset + i64::from(batch.count());
                planted.memory().told(log, end);
            }
        }
        Ok(response)
    };
    match bug {
        Bug::RefuseStored => Ok(produced.refuse_stored(ask)?),
        Bug::AppendTwice => Ok(produced.append_twice(ask)?),
        Bug::NewOffsetForDuplicate => produced.new_offset_for_duplicate(ask),
        Bug::NeverAnswer => produced.never_answer(ask),
        Bug::LeaveOut => Ok(produced.leave_out(ask)?),
        _ => Ok(produced.withhold(ask)?),
    }
}

impl<'a> Produced<'a> {
    fn new(bug: Bug, planted: &'a Planted, request: ProduceRequest) -> Self {
        let mut batches = BTreeMap::new();
        for topic in &request.topic_data {
            for data in &topic.partition_data {
                if let Some(batch) = Batch::idempotent(data.records.as_ref()) {
                    batches.insert((topic.name.clone(), data.index), batch);
                }
            }
        }
        let (mut struck, mut again) = (BTreeSet::new(), BTreeSet::new());
        let mut memory = planted.memory();
        for (log, batch) in &batches {
            if !memory.is_new(log, batch) {
                again.insert(log.clone());
            } else if memory.strikes(bug) {
                struck.insert(log.clone());
            }
        }
        Self { bug, planted, request, batches, struck, again }
    }

    fn leave_out(self, ask: &mut Ask<ProduceRequest>) -> io::Result<ProduceResponse> {
        let mut response = ask(&self.request)?;
        for (log, answer) in answers(&mut response) {
            if answer.error_code == 0 && self.struck.contains(&log) {
                self.planted.memory().left_out.insert((log, answer.base_offset));
            }
        }
        Ok(response)
    }

    fn refuse_stored(self, ask: &mut Ask<ProduceRequest>) -> io::Result<ProduceResponse> {
        let mut response = ask(&self.request)?;
        for (log, answer) in answers(&mut response) {
            if self.struck.contains(&log) {
                *answer = refusal(log.1);
            }
        }
        Ok(response)
    }

    fn append_twice(mut self, ask: &mut Ask<ProduceRequest>) -> io::Result<ProduceResponse> {
        let response = ask(&self.request)?;
        if !self.struck.is_empty() {
            retain(&mut self.request, |log, records| {
                let Some(batch) = self.batches.get_mut(log) else { return false };
                batch.forget_producer();
                *records = Some(Batch::join(slice::from_ref(batch)));
                self.struck.contains(log)
            });
            ask(&self.request)?;
        }
        Ok(response)
    }

    fn new_offset_for_duplicate(
        self,
        ask: &mut Ask<ProduceRequest>,
    ) -> Result<ProduceResponse, NoResponse> {
        let mut response = ask(&self.request)?;
        if !self.struck.is_empty() {
            return Err(NoResponse::Close);
        }
        for (log, answer) in answers(&mut response) {
            if answer.error_code == 0 && self.again.contains(&log) {
                answer.base_offset = self.planted.memory().end(&log);
            }
        }
        Ok(response)
    }

    fn never_answer(self, ask: &mut Ask<ProduceRequest>) -> Result<ProduceResponse, NoResponse> {
        let mut memory = self.planted.memory();
        memory.silent.extend(self.struck);
        let is_silent = self.batches.keys().any(|log| memory.silent.contains(log));
        drop(memory);
        if is_silent { Err(NoResponse::Silence) } else { Ok(ask(&self.request)?) }
    }

    /// Withholds batches from the broker, and makes up their responses. Later batches of their producer get the sequence
    /// that the broker expects.
    fn withhold(mut self, ask: &mut Ask<ProduceRequest>) -> io::Result<ProduceResponse> {
        let refuses = self.bug == Bug::RefuseAndGoOn;
        if refuses && !self.struck.is_empty() {
            thread::sleep(REFUSAL);
        }
        let mut made_up = Vec::new();
        retain(&mut self.request, |log, records| {
            let Some(batch) = self.batches.get_mut(log) else { return true };
            let mut memory = self.planted.memory();
            let (sequence, count, offset) = (batch.sequence(), batch.count(), memory.end(log));
            let withheld = &mut memory.sent(log, batch).withheld;
            if self.struck.contains(log) {
                withheld.push(Withheld { sequence, count, offset });
            }
            if let Some(withheld) = withheld.iter().find(|withheld| withheld.sequence == sequence) {
                let said = PartitionProduceResponse::default().with_index(log.1);
                let said = said.with_base_offset(withheld.offset);
                made_up.push((log.clone(), if refuses { refusal(log.1) } else { said }));
                return false;
            }
            let before = withheld.iter().filter(|withheld| withheld.sequence < sequence);
            batch.set_sequence(sequence - before.map(|withheld| withheld.count).sum::<i32>());
            *records = Some(Batch::join(slice::from_ref(batch)));
            true
        });
        let mut response = if self.request.topic_data.is_empty() {
            ProduceResponse::default()
        } else {
            ask(&self.request)?
        };
        for (log, answer) in made_up {
            add(&mut response, log, answer);
        }
        Ok(response)
    }
}

/// Takes out the records for each log for which `keep` is false. It may change them, too.
fn retain(request: &mut ProduceRequest, mut keep: impl FnMut(&Log, &mut Option<Bytes>) -> bool) {
    for topic in &mut request.topic_data {
        topic.partition_data.retain_mut(|data| {
            let log = (topic.name.clone(), data.index);
            keep(&log, &mut data.records)
        });
    }
    request.topic_data.retain(|topic| !topic.partition_data.is_empty());
}

fn answers(
    response: &mut ProduceResponse,
) -> impl Iterator<Item = (Log, &mut PartitionProduceResponse)> {
    response.responses.iter_mut().flat_map(|topic| {
        let name = topic.name.clone();
        let partitions = topic.partition_responses.iter_mut();
        partitions.map(move |answer| ((name.clone(), answer.index), answer))
    })
}

fn add(response: &mut ProduceResponse, (name, _): Log, answer: PartitionProduceResponse) {
    match response.responses.iter_mut().find(|topic| topic.name == name) {
        Some(topic) => topic.partition_responses.push(answer),
        None => response.responses.push(
            TopicProduceResponse::default().with_name(name).with_partition_responses(vec![answer]),
        ),
    }
}

fn refusal(index: i32) -> PartitionProduceResponse {
    PartitionProduceResponse::default()
        .with_index(index)
        .with_error_code(ResponseError::InvalidRecord.code())
        .with_base_offset(-1)
}
