//! `CreatePartitions`: adds partitions to a topic.

use std::collections::HashSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::{
    CreatePartitionsAssignment, CreatePartitionsTopic,
};
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, TopicName,
};

use super::{error_fields, in_words, repeated};
use crate::broker::{Broker, error_code};
use crate::metadata::topics::{MAX_PARTITIONS, Topic};
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &CreatePartitionsRequest,
    context: &RequestContext,
) -> CreatePartitionsResponse {
    let ids: Vec<_> = broker.nodes(&context.client).iter().map(|node| BrokerId(node.id)).collect();
    let repeated = repeated(request.topics.iter().map(|topic| &topic.name));
    let result = |name: &TopicName, created| {
        let (error_code, message) = error_fields(created);
        let result = CreatePartitionsTopicResult::default().with_name(name.clone());
        result.with_error_code(error_code).with_error_message(message)
    };
    let once = request.topics.iter().filter(|topic| !repeated.contains(&topic.name));
    let created = once.map(|topic| {
        let found = context.access(&broker.topics).topic(&topic.name).cloned();
        let created = found
            .map_err(in_words)
            .and_then(|found| create(broker, found, topic, &ids, request.validate_only));
        result(&topic.name, created)
    });
    let refused = repeated.iter().map(|name| {
        let reason = "the topic is there more than once".into();
        result(name, Err((ResponseError::InvalidRequest, reason)))
    });
    CreatePartitionsResponse::default().with_results(created.chain(refused).collect())
}

fn create(
    broker: &mut Broker,
    topic: Topic,
    wanted: &CreatePartitionsTopic,
    ids: &[BrokerId],
    only_validate: bool,
) -> Result<(), (ResponseError, String)> {
    let before = u32::try_from(topic.logs.len()).unwrap_or(u32::MAX);
    let count = u32::try_from(wanted.count).unwrap_or(0);
    if count <= before || count > MAX_PARTITIONS {
        let reason =
            format!("the topic has {before} partitions, and can get up to {MAX_PARTITIONS}");
        return Err((ResponseError::InvalidPartitions, reason));
    }
    if !broker.topics.have_room_for(count - before) {
        return Err((
            ResponseError::PolicyViolation,
            "there are too many partitions in all".into(),
        ));
    }
    let is_possible = |replicas: &CreatePartitionsAssignment| {
        let mut others = HashSet::new();
        !replicas.broker_ids.is_empty()
            && replicas.broker_ids.iter().all(|id| ids.contains(id) && others.insert(id))
    };
    if let Some(assignments) = &wanted.assignments
        && (assignments.len() != (count - before) as usize || !assignments.iter().all(is_possible))
    {
        let reason = format!("each new partition can be assigned to these brokers only: {ids:?}");
        return Err((ResponseError::InvalidReplicaAssignment, reason));
    }
    if only_validate {
        return Ok(());
    }
    let topic = Topic::new(&wanted.name, topic.id, count, topic.configs);
    let dropped = broker.drop_leftovers(&topic.logs[before as usize..]);
    dropped.map_err(in_words)?;
    let put = broker.topics.put(&mut broker.journal, &wanted.name, topic);
    put.map_err(|refused| (error_code(&refused), refused.to_string()))
}
