//! `DescribeLogDirs`: the size of each partition that this broker leads, and the free disk space.
//! Tools query all brokers, and add up the sizes.

use std::collections::{HashMap, HashSet};

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};

use super::{signed, text};
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::topics::Topic;

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeLogDirsRequest,
    context: &RequestContext,
) -> DescribeLogDirsResponse {
    let all = match context.access(broker.image()).all_topics() {
        Ok(all) => all,
        Err(error) => return DescribeLogDirsResponse::default().with_error_code(error.code()),
    };
    let topics = match &request.topics {
        None => all.map(|topic| described(broker, topic, |_| true)).collect(),
        Some(wanted) => {
            let names: HashSet<&str> = wanted.iter().map(|wanted| &**wanted.topic).collect();
            let found = all.filter(|topic| names.contains(&*topic.name)).take(names.len());
            let mut found: HashMap<_, _> = found.map(|topic| (&*topic.name, topic)).collect();
            let described = wanted.iter().filter_map(|wanted| {
                let topic = found.remove(&**wanted.topic)?; // A repeated topic is described once.
                let partitions: HashSet<_> = wanted.partitions.iter().copied().collect();
                Some(described(broker, topic, |index| partitions.contains(&index)))
            });
            described.collect()
        }
    };
    let dir = DescribeLogDirsResult::default()
        .with_log_dir(text(&broker.data_dir().to_string_lossy()))
        .with_topics(topics);
    let dir = match rustix::fs::statvfs(broker.data_dir()) {
        Ok(disk) => dir
            .with_total_bytes(signed(disk.f_frsize.saturating_mul(disk.f_blocks)))
            .with_usable_bytes(signed(disk.f_frsize.saturating_mul(disk.f_bavail))),
        Err(_) => dir, // The default is -1: not known.
    };
    DescribeLogDirsResponse::default().with_results(vec![dir])
}

fn described(
    broker: &Broker,
    topic: &Topic,
    is_wanted: impl Fn(i32) -> bool,
) -> DescribeLogDirsTopic {
    let partitions = (0..)
        .zip(topic.logs.iter())
        .filter(|(index, _)| is_wanted(*index) && broker.leads(topic, *index));
    let partitions = partitions.map(|(index, log)| {
        let size_bytes = broker.engine().bounds(log).map_or(0, |bounds| bounds.size_bytes);
        let partition = DescribeLogDirsPartition::default().with_partition_index(index);
        partition.with_partition_size(signed(size_bytes))
    });
    let partitions = partitions.collect();
    let name = TopicName(text(&topic.name));
    DescribeLogDirsTopic::default().with_name(name).with_partitions(partitions)
}
