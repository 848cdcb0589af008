//! Writes a message, as a producer does.

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use serde::Deserialize;
use serde_json::{Value, json};
use straum_engine::system;

use crate::console::ask::{Guest, Problem, check};
use crate::console::offsets::{partitions, topic_name};
use crate::protocol::batch::{Header, NO_RECORDS, new_header, with_records};
use crate::protocol::content::content_bytes;
use crate::protocol::partitioner::partition_of;
use crate::protocol::records::put_record;

/// The time that the broker has to write it, in milliseconds.
const TIMEOUT_MS: i32 = 30_000;

#[derive(Deserialize)]
pub(super) struct Message {
    topic: String,
    /// The partition; none for that of the key, or any if there is no key.
    partition: Option<i32>,
    key: Option<String>,
    /// The value. A message without one says that its key is gone.
    value: Option<String>,
    #[serde(default)]
    headers: Vec<(String, String)>,
}

pub(super) async fn write(guest: &Guest, message: Message) -> Result<Value, Problem> {
    let count = partitions(guest, &message.topic).await?.len();
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let now_ms = system::now().time_ms;
    let key = message.key.as_deref().map(str::as_bytes);
    let chosen = match key {
        Some(key) => partition_of(key, count),
        None => partition_of(&now_ms.to_be_bytes(), count),
    };
    let headers = message.headers.iter();
    let headers: Vec<_> =
        headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))).collect();
    let content = content_bytes(key, message.value.as_deref().map(str::as_bytes), &headers);
    let time_ms = now_ms.cast_signed();
    let header = Header { count: 1, base_time_ms: time_ms, max_time_ms: time_ms, ..NO_RECORDS };
    let mut record = Vec::new();
    put_record(0, 0, &content, &mut record);
    let batch = with_records(&new_header(&header, 0), 0, &record);
    let batch = batch.map_err(|_| Problem::wrong("The message is too large."))?;
    let partition = PartitionProduceData::default()
        .with_index(message.partition.unwrap_or(chosen.cast_signed()))
        .with_records(Some(batch.into()));
    let topic = TopicProduceData::default().with_name(topic_name(&message.topic));
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(TIMEOUT_MS)
        .with_topic_data(vec![topic.with_partition_data(vec![partition])]);
    let response = guest.ask(12, &request).await?;
    let written = response.responses.iter().flat_map(|topic| &topic.partition_responses).next();
    let written = written.ok_or_else(|| Problem::wrong("The broker did not say where it is."))?;
    if let Some(reason) = &written.error_message {
        return Err(Problem::wrong(reason.to_string()));
    }
    check(written.error_code)?;
    Ok(json!({ "partition": written.index, "offset": written.base_offset }))
}
