//! Produces a single message from the console.

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use serde::Deserialize;
use serde_json::{Value, json};
use straum_engine::system;

use crate::console::client::{ConsoleError, ConsoleSession, check_error_code};
use crate::console::offsets::{list_partitions, topic_name};
use crate::protocol::batch::{BatchHeader, EMPTY_HEADER, encode_header, rebuild_with_records};
use crate::protocol::partitioner::partition_for_key;
use crate::protocol::record_content::encode_content;
use crate::protocol::records::put_record;

/// The timeout of the `Produce` request, in milliseconds.
const TIMEOUT_MS: i32 = 30_000;

#[derive(Deserialize)]
pub(super) struct ProduceMessageRequest {
    topic: String,
    /// The partition, or `None` to choose it by key hash (arbitrarily if there is no key).
    partition: Option<i32>,
    key: Option<String>,
    /// The value, or `None` for a tombstone.
    value: Option<String>,
    #[serde(default)]
    headers: Vec<(String, String)>,
}

pub(super) async fn produce_message(
    session: &ConsoleSession,
    message: ProduceMessageRequest,
) -> Result<Value, ConsoleError> {
    let count = list_partitions(session, &message.topic).await?.len();
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let now_ms = system::now().time_ms;
    let key = message.key.as_deref().map(str::as_bytes);
    let default_partition = match key {
        Some(key) => partition_for_key(key, count),
        None => partition_for_key(&now_ms.to_be_bytes(), count),
    };
    let headers = message.headers.iter();
    let headers: Vec<_> =
        headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))).collect();
    let content = encode_content(key, message.value.as_deref().map(str::as_bytes), &headers);
    let time_ms = now_ms.cast_signed();
    let header =
        BatchHeader { count: 1, base_time_ms: time_ms, max_time_ms: time_ms, ..EMPTY_HEADER };
    let mut record = Vec::new();
    put_record(0, 0, &content, &mut record);
    let batch = rebuild_with_records(&encode_header(&header, 0), 0, &record);
    let batch = batch.map_err(|_| ConsoleError::bad_request("The message is too large."))?;
    let partition = PartitionProduceData::default()
        .with_index(message.partition.unwrap_or(default_partition.cast_signed()))
        .with_records(Some(batch.into()));
    let topic = TopicProduceData::default().with_name(topic_name(&message.topic));
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(TIMEOUT_MS)
        .with_topic_data(vec![topic.with_partition_data(vec![partition])]);
    let response = session.send(12, &request).await?;
    let result = response.responses.iter().flat_map(|topic| &topic.partition_responses).next();
    let result = result
        .ok_or_else(|| ConsoleError::bad_request("The produce response contains no partition."))?;
    if let Some(reason) = &result.error_message {
        return Err(ConsoleError::bad_request(reason.to_string()));
    }
    check_error_code(result.error_code)?;
    Ok(json!({ "partition": result.index, "offset": result.base_offset }))
}
