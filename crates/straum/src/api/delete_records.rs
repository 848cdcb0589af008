//! `DeleteRecords`: truncates a partition before an offset. A record batch is deleted once all its
//! records are. As in Kafka, it is rejected if `cleanup.policy` is only `compact`.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_records_request::DeleteRecordsPartition;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use straum_engine::{Command, Offset, Outcome, WriteBatch};

use super::admin::{Admin, ApiError, concurrently};
use super::call::{Call, CloseConnection};
use super::{signed, with_message};
use crate::metadata::image::MetadataImage;

/// Kafka's sentinel for the high watermark.
const ALL: i64 = -1;

pub(crate) async fn handle(
    call: Call,
    request: DeleteRecordsRequest,
) -> Result<DeleteRecordsResponse, CloseConnection> {
    let (call, admin) = (&call, &Admin::begin(&call, request.timeout_ms).await?);
    let mut truncations = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            truncations.push(move || truncate(call, admin, &topic.name, partition));
        }
    }
    let mut results = concurrently(truncations).await.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(partition, start)| {
            let index = partition.partition_index;
            let result = DeleteRecordsPartitionResult::default().with_partition_index(index);
            match start {
                Ok(start) => result.with_low_watermark(signed(start)),
                Err((error, _)) => result.with_low_watermark(-1).with_error_code(error.code()),
            }
        });
        let result = DeleteRecordsTopicResult::default().with_name(topic.name.clone());
        result.with_partitions(partitions.collect())
    });
    Ok(DeleteRecordsResponse::default().with_topics(topics.collect()))
}

/// Truncates a partition, and returns its log start offset.
async fn truncate(
    call: &Call,
    admin: &Admin<'_>,
    topic: &str,
    wanted: &DeleteRecordsPartition,
) -> Result<Offset, ApiError> {
    let log = deletable_log(call, admin.image(), topic, wanted.partition_index)?;
    let name = log.to_owned();
    let bounds = call.server.broker.read_local(move |broker| broker.engine().bounds(&name)).await;
    let bounds = bounds.map_err(|_| with_message(ResponseError::RequestTimedOut))?;
    let end = bounds.map_or(0, |bounds| bounds.next_offset);
    let before = if wanted.offset == ALL { Some(end) } else { u64::try_from(wanted.offset).ok() };
    let before = before.filter(|before| *before <= end);
    let before = before.ok_or_else(|| with_message(ResponseError::OffsetOutOfRange))?;
    let plan = |image: &MetadataImage| -> Result<(WriteBatch, ()), ApiError> {
        if deletable_log(call, image, topic, wanted.partition_index)? != log {
            return Err(with_message(ResponseError::UnknownTopicOrPartition)); // It was recreated.
        }
        let mut batch = image.if_topic_unchanged(topic);
        batch.push(&Command::Cut { log, before });
        Ok((batch, ()))
    };
    match admin.change_with_outcomes(plan).await?.1[..] {
        [Outcome::Cut(start)] => Ok(start),
        _ => Ok(0), // Nothing was ever appended.
    }
}

fn deletable_log<'a>(
    call: &'a Call,
    image: &'a MetadataImage,
    topic: &str,
    partition: i32,
) -> Result<&'a str, ApiError> {
    let topic = call.context.access(image).topic(topic).map_err(with_message)?;
    let log = topic.log(partition).ok_or(ResponseError::UnknownTopicOrPartition);
    let is_allowed = topic.configs.removes_old();
    log.and_then(|log| is_allowed.then_some(log).ok_or(ResponseError::PolicyViolation))
        .map_err(with_message)
}
