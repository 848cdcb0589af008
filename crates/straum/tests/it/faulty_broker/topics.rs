//! Bugs in the deletion of topics.

use std::io;
use std::net::TcpStream;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{
    ApiKey, CreateTopicsRequest, ListOffsetsRequest, ListOffsetsResponse, ProduceRequest,
};

use super::bugs::Bug;
use super::connection::{ask, decode, header, read, write};
use super::memory::Planted;

/// The number of partitions of a topic that comes back.
const PARTITIONS: i32 = 4;

/// Passes a produce on, and keeps it if it is the first one to its topic.
pub(crate) fn keep(
    planted: &Planted,
    broker: &mut TcpStream,
    request: &Bytes,
) -> io::Result<Bytes> {
    let produce: ProduceRequest = decode(request.clone())?.1;
    for topic in produce.topic_data {
        planted.memory().kept.entry(topic.name).or_insert_with(|| request.clone());
    }
    write(broker, request)?;
    read(broker)
}

/// Creates topics. One that was there before gets the first batch that it had.
pub(crate) fn fill(
    planted: &Planted,
    broker: &mut TcpStream,
    request: &Bytes,
) -> io::Result<Bytes> {
    let created: CreateTopicsRequest = decode(request.clone())?.1;
    write(broker, request)?;
    let response = read(broker)?;
    for topic in created.topics {
        let kept = planted.memory().kept.remove(&topic.name);
        if let Some(produce) = kept {
            write(broker, &produce)?;
            read(broker)?;
        }
    }
    Ok(response)
}

/// Lists offsets. A topic that was refused often enough is created then.
pub(crate) fn bring_back(
    planted: &Planted,
    broker: &mut TcpStream,
    request: Bytes,
) -> io::Result<Bytes> {
    let (its_header, list): (_, ListOffsetsRequest) = decode(request)?;
    let response: ListOffsetsResponse = ask(broker, &its_header, &list)?;
    let unknown = ResponseError::UnknownTopicOrPartition.code();
    for topic in &response.topics {
        let is_gone = topic.partitions.iter().any(|partition| partition.error_code == unknown);
        if is_gone && planted.memory().strikes(Bug::BringTopicBack) {
            let topic = CreatableTopic::default()
                .with_name(topic.name.clone())
                .with_num_partitions(PARTITIONS)
                .with_replication_factor(1);
            let create = CreateTopicsRequest::default().with_topics(vec![topic]);
            ask(broker, &header(ApiKey::CreateTopics).with_request_api_version(2), &create)?;
        }
    }
    super::connection::encode(&its_header, &response)
}
