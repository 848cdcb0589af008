//! `DescribeLogDirs`: reports the size of each partition that this broker leads, and the free disk
//! space. Tools query all brokers and add up the sizes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::wire::{saturating_i64, to_wire_string};
use crate::broker::Broker;

/// The memory of a topic's entry in the list of topics to describe, in bytes.
const TOPIC_BYTES: usize = 256;

/// A topic to describe.
struct TopicQuery {
    name: Arc<str>,
    /// The requested partitions; `None` for all.
    partitions: Option<HashSet<i32>>,
}

pub(crate) async fn handle(
    call: ApiCall,
    request: DescribeLogDirsRequest,
) -> Result<DescribeLogDirsResponse, CloseConnection> {
    call.mark_large(); // The request visits every topic.
    let image = call.read_barrier().await?;
    let authorizer = call.context.authorizer(&image);
    let all_topics: Vec<_> = match authorizer.all_topics() {
        Ok(all_topics) => all_topics.collect(),
        Err(error) => return Ok(DescribeLogDirsResponse::default().with_error_code(error.code())),
    };
    call.reserve(all_topics.len() * TOPIC_BYTES).await?;
    let mut requested = request.topics.map(|topics| {
        let partitions = |topic: DescribableLogDirTopic| {
            (topic.topic.to_string(), HashSet::from_iter(topic.partitions))
        };
        topics.into_iter().map(partitions).collect::<HashMap<_, HashSet<_>>>()
    });
    let topics = all_topics.into_iter().filter_map(|topic| {
        let partitions = match &mut requested {
            Some(requested) => Some(requested.remove(&*topic.name)?),
            None => None,
        };
        Some(TopicQuery { name: Arc::clone(&topic.name), partitions })
    });
    let topics = topics.collect();
    drop(image); // The jobs may wait long, and outlive a closed connection.

    let mut topics = call.read_each(topics, describe_topic).await?;
    // If the permission has ended meanwhile, the remaining topics are missing.
    if let Err(error) = call.context.authorizer(&call.server.broker.image()).all_topics() {
        return Ok(DescribeLogDirsResponse::default().with_error_code(error.code()));
    }
    topics.retain(|topic| !topic.partitions.is_empty());

    let data_dir = call.server.broker.read_local(|broker| broker.data_dir().to_owned()).await?;
    let dir = DescribeLogDirsResult::default()
        .with_log_dir(to_wire_string(&data_dir.to_string_lossy()))
        .with_topics(topics);
    let dir = match rustix::fs::statvfs(&data_dir) {
        Ok(disk) => dir
            .with_total_bytes(saturating_i64(disk.f_frsize.saturating_mul(disk.f_blocks)))
            .with_usable_bytes(saturating_i64(disk.f_frsize.saturating_mul(disk.f_bavail))),
        Err(_) => dir, // The default of -1 means unknown.
    };
    Ok(DescribeLogDirsResponse::default().with_results(vec![dir]))
}

fn describe_topic(
    broker: &Broker,
    context: &RequestContext,
    TopicQuery { name, partitions: requested }: &TopicQuery,
) -> DescribeLogDirsTopic {
    let Ok(topic) = context.authorizer(broker.image()).topic_as_cluster_admin(name) else {
        return DescribeLogDirsTopic::default();
    };
    let is_requested =
        |index| requested.as_ref().is_none_or(|requested| requested.contains(&index));
    let partitions = (0..)
        .zip(topic.logs.iter())
        .filter(|(index, _)| is_requested(*index) && broker.is_partition_leader(topic, *index));
    let partitions = partitions.map(|(index, log)| {
        let size_bytes = broker.engine().bounds(log).map_or(0, |bounds| bounds.size_bytes);
        let partition = DescribeLogDirsPartition::default().with_partition_index(index);
        partition.with_partition_size(saturating_i64(size_bytes))
    });
    let partitions = partitions.collect();
    let name = TopicName(to_wire_string(&topic.name));
    DescribeLogDirsTopic::default().with_name(name).with_partitions(partitions)
}
