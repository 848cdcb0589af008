//! Bugs in topic deletion.

use std::io;
use std::net::TcpStream;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{
    ApiKey, CreateTopicsRequest, ListOffsetsRequest, ListOffsetsResponse, ProduceRequest,
};

use super::bugs::Bug;
use super::connection::{call_broker, decode_request, read_frame, request_header, write_frame};
use super::state::BugInjector;

/// The partition count of a resurrected topic.
const PARTITIONS: i32 = 4;

/// Forwards a `Produce` request, and saves it if it is the first for its topic.
pub(crate) fn save_first_produce(
    injector: &BugInjector,
    broker: &mut TcpStream,
    request: &Bytes,
) -> io::Result<Bytes> {
    let produce: ProduceRequest = decode_request(request.clone())?.1;
    for topic in produce.topic_data {
        injector.state().first_produce.entry(topic.name).or_insert_with(|| request.clone());
    }
    write_frame(broker, request)?;
    read_frame(broker)
}

/// Forwards a `CreateTopics` request, then replays the saved `Produce` of each recreated topic.
pub(crate) fn create_and_replay(
    injector: &BugInjector,
    broker: &mut TcpStream,
    request: &Bytes,
) -> io::Result<Bytes> {
    let create_topics: CreateTopicsRequest = decode_request(request.clone())?.1;
    write_frame(broker, request)?;
    let response = read_frame(broker)?;
    for topic in create_topics.topics {
        let saved = injector.state().first_produce.remove(&topic.name);
        if let Some(produce) = saved {
            write_frame(broker, &produce)?;
            read_frame(broker)?;
        }
    }
    Ok(response)
}

/// Forwards a `ListOffsets` request, and recreates a deleted topic when the bug triggers.
pub(crate) fn resurrect_topic(
    injector: &BugInjector,
    broker: &mut TcpStream,
    request: Bytes,
) -> io::Result<Bytes> {
    let (header, list): (_, ListOffsetsRequest) = decode_request(request)?;
    let response: ListOffsetsResponse = call_broker(broker, &header, &list)?;
    let unknown = ResponseError::UnknownTopicOrPartition.code();
    for topic in &response.topics {
        let is_deleted = topic.partitions.iter().any(|partition| partition.error_code == unknown);
        if is_deleted && injector.state().should_trigger(Bug::ResurrectTopic) {
            let topic = CreatableTopic::default()
                .with_name(topic.name.clone())
                .with_num_partitions(PARTITIONS)
                .with_replication_factor(1);
            let create = CreateTopicsRequest::default().with_topics(vec![topic]);
            call_broker(
                broker,
                &request_header(ApiKey::CreateTopics).with_request_api_version(2),
                &create,
            )?;
        }
    }
    super::connection::encode_response(&header, &response)
}
