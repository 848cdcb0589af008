//! `DescribeLogDirs`: reports the size of each partition that this broker leads, and the free disk
//! space. Tools query all brokers and add up the sizes.

use std::collections::{HashMap, HashSet};

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};

use super::{saturating_i64, to_wire_string};
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::topics::Topic;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeLogDirsRequest,
    context: &RequestContext,
) -> DescribeLogDirsResponse {
    let all_topics = match context.authorizer(broker.image()).all_topics() {
        Ok(all_topics) => all_topics,
        Err(error) => return DescribeLogDirsResponse::default().with_error_code(error.code()),
    };
    let topics = match &request.topics {
        None => all_topics.map(|topic| describe_topic(broker, topic, |_| true)).collect(),
        Some(requested) => {
            let names: HashSet<&str> =
                requested.iter().map(|requested| &**requested.topic).collect();
            let found = all_topics.filter(|topic| names.contains(&*topic.name)).take(names.len());
            let mut found: HashMap<_, _> = found.map(|topic| (&*topic.name, topic)).collect();
            let described = requested.iter().filter_map(|requested| {
                let topic = found.remove(&**requested.topic)?; // A duplicate topic is described once.
                let partitions: HashSet<_> = requested.partitions.iter().copied().collect();
                Some(describe_topic(broker, topic, |index| partitions.contains(&index)))
            });
            described.collect()
        }
    };
    let dir = DescribeLogDirsResult::default()
        .with_log_dir(to_wire_string(&broker.data_dir().to_string_lossy()))
        .with_topics(topics);
    let dir = match rustix::fs::statvfs(broker.data_dir()) {
        Ok(disk) => dir
            .with_total_bytes(saturating_i64(disk.f_frsize.saturating_mul(disk.f_blocks)))
            .with_usable_bytes(saturating_i64(disk.f_frsize.saturating_mul(disk.f_bavail))),
        Err(_) => dir, // The default of -1 means unknown.
    };
    DescribeLogDirsResponse::default().with_results(vec![dir])
}

fn describe_topic(
    broker: &Broker,
    topic: &Topic,
    is_requested: impl Fn(i32) -> bool,
) -> DescribeLogDirsTopic {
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
