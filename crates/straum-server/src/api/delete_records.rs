//! `DeleteRecords`: deletes the records of a partition before an offset. A record batch goes when all its records do. As in
//! Kafka, no client can do that where `cleanup.policy` is `compact` alone.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use straum::{Command, Outcome};

use super::signed;
use crate::broker::{Broker, error_code};
use crate::server::call::RequestContext;

/// Kafka's number for the offset after the last record.
const ALL: i64 = -1;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DeleteRecordsRequest,
    context: &RequestContext,
) -> DeleteRecordsResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let index = partition.partition_index;
            let result = DeleteRecordsPartitionResult::default().with_partition_index(index);
            match delete(broker, context, (&topic.name, index), partition.offset) {
                Ok(start) => result.with_low_watermark(start),
                Err(error) => result.with_low_watermark(-1).with_error_code(error.code()),
            }
        });
        let partitions = partitions.collect();
        DeleteRecordsTopicResult::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions)
    });
    DeleteRecordsResponse::default().with_topics(topics.collect())
}

fn delete(
    broker: &mut Broker,
    context: &RequestContext,
    (topic, partition): (&str, i32),
    offset: i64,
) -> Result<i64, ResponseError> {
    let topic = context.access(&broker.topics).topic(topic)?;
    let log = topic.log(partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
    if !topic.configs.removes_old() {
        return Err(ResponseError::PolicyViolation);
    }
    let next_offset = broker.journal.bounds(log).map_or(0, |bounds| bounds.next_offset);
    let before = if offset == ALL { Some(next_offset) } else { u64::try_from(offset).ok() };
    let before = before.filter(|before| *before <= next_offset);
    let before = before.ok_or(ResponseError::OffsetOutOfRange)?;
    match broker.journal.apply(&Command::Cut { log, before }) {
        Ok(Outcome::Cut(start)) => Ok(signed(start)),
        Ok(_) => Ok(0), // Nothing was ever appended.
        Err(refused) => Err(error_code(&refused)),
    }
}
