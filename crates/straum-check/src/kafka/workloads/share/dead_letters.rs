//! Reads a share group's dead-letter topic (KIP-1191) at the end of a run.

use std::collections::HashMap;
use std::str::FromStr;

use super::group::ShareGroup;
use crate::history::share::{Delivery, ShareAction};
use crate::history::{Action, Outcome};
use crate::kafka::client::Client;
use crate::kafka::state::{OperationContext, RECOVERY_TIMEOUT, SharedRunState};
use crate::kafka::wire::batch;
use crate::kafka::wire::codec::{ByteReader, DecodeError};
use crate::kafka::wire::connection::RequestError;
use crate::kafka::wire::requests::{self, TopicPartition, error_codes};

/// Reads and records all dead letters of a group. Returns `false` if that fails.
pub(super) fn read_all(run: &SharedRunState, group: &ShareGroup, caller: OperationContext) -> bool {
    (0..run.topics.partitions).all(|index| {
        run.set_deadline_in(RECOVERY_TIMEOUT);
        let partition = TopicPartition { topic: group.dead_letter_topic.clone(), index };
        read_partition(run, &partition, caller).is_some()
    })
}

fn read_partition(
    run: &SharedRunState,
    partition: &TopicPartition,
    caller: OperationContext,
) -> Option<()> {
    let mut client = Client::new(run);
    client.route_to_leader(partition);
    let request = requests::list_offsets(std::slice::from_ref(partition), false);
    let (_, listed) = client.call_with_retry(&request, error_codes).ok()?.pop()?;
    if listed.code != 0 {
        return None;
    }
    let end = listed.value;

    let action = |letters| Action::Share(ShareAction::DeadLetters(letters));
    let mut position = 0;
    while position < end && !run.is_past_deadline() {
        let operation = run.record_invocation(caller, action(Vec::new()));
        let request = requests::fetch(&[(partition.clone(), position)], false, 0);
        let (_, result) = client.call_with_retry(&request, error_codes).ok()?.pop()?;
        let decode = |record: ByteReader<'_>| decode_letter(run, record);
        let fetched = batch::decode_with(&result.value.batches, position, &[], decode)
            .map_err(RequestError::from)
            .inspect_err(|error| run.record_malformed_response(error))
            .ok()?;
        position = fetched.next_offset;
        let letters = fetched.records.into_iter().map(|(_, letter)| letter).collect();
        run.record_outcome(operation, Outcome::Ok, |operation| operation.action = action(letters));
    }
    (position >= end).then_some(())
}

/// Decodes the key, value and headers of a dead letter.
fn decode_letter(
    run: &SharedRunState,
    mut record: ByteReader<'_>,
) -> Result<Delivery, DecodeError> {
    let message = batch::decode_value(&mut record)?;
    let mut headers = HashMap::new();
    for _ in 0..record.varint()? {
        let name = record.nullable_varint_bytes()?.unwrap_or_default();
        headers.insert(name, record.nullable_varint_bytes()?.unwrap_or_default());
    }

    let source = TopicPartition {
        topic: parse_header(&headers, "topic")?,
        index: parse_header(&headers, "partition")?,
    };
    let key = run.topics.key_of(&source);
    let key = key.ok_or_else(|| DecodeError(format!("dead letter from unknown {source:?}")))?;
    let offset = parse_header(&headers, "offset")?;
    Ok(Delivery { key, offset, count: parse_header(&headers, "delivery.count")?, message })
}

fn parse_header<T: FromStr>(headers: &HashMap<&[u8], &[u8]>, name: &str) -> Result<T, DecodeError> {
    let name = format!("__dlq.errors.{name}");
    let text = headers.get(name.as_bytes()).map(|value| String::from_utf8_lossy(value));
    let value = text.and_then(|text| text.parse().ok());
    value.ok_or_else(|| DecodeError(format!("dead letter without a valid header {name}")))
}
