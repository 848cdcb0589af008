//! `DescribeLogDirs`: the size of each partition that this broker leads, and the free space on the disk. Tools ask all
//! brokers, and add up the sizes.

use std::collections::HashSet;

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName};

use super::{signed, text};
use crate::broker::Broker;
use crate::metadata::topics::Topic;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DescribeLogDirsRequest,
    context: &RequestContext,
) -> DescribeLogDirsResponse {
    let all = match context.access(&broker.topics).all_topics() {
        Ok(all) => all,
        Err(error) => return DescribeLogDirsResponse::default().with_error_code(error.code()),
    };
    let topics = match &request.topics {
        None => {
            let all = all.from("");
            all.map(|(name, topic)| described(broker, name, topic, |_| true)).collect()
        }
        Some(wanted) => {
            let mut seen = HashSet::new();
            let wanted = wanted.iter().filter(|wanted| seen.insert(&wanted.topic));
            let described = wanted.filter_map(|wanted| {
                let topic = all.get(&wanted.topic)?;
                let partitions: HashSet<_> = wanted.partitions.iter().copied().collect();
                let is_wanted = |index| partitions.contains(&index);
                Some(described(broker, &wanted.topic, topic, is_wanted))
            });
            described.collect()
        }
    };
    let folder = DescribeLogDirsResult::default()
        .with_log_dir(text(&broker.data_dir.to_string_lossy()))
        .with_topics(topics);
    let folder = match rustix::fs::statvfs(&broker.data_dir) {
        Ok(room) => folder
            .with_total_bytes(signed(room.f_frsize.saturating_mul(room.f_blocks)))
            .with_usable_bytes(signed(room.f_frsize.saturating_mul(room.f_bavail))),
        Err(_) => folder, // The default is -1: not known.
    };
    DescribeLogDirsResponse::default().with_results(vec![folder])
}

fn described(
    broker: &Broker,
    name: &str,
    topic: &Topic,
    is_wanted: impl Fn(i32) -> bool,
) -> DescribeLogDirsTopic {
    let partitions = (0..)
        .zip(&topic.logs)
        .filter(|(index, _)| is_wanted(*index) && broker.leads(topic, *index));
    let partitions = partitions.map(|(index, log)| {
        let size_bytes = broker.journal.bounds(log).map_or(0, |bounds| bounds.size_bytes);
        let partition = DescribeLogDirsPartition::default().with_partition_index(index);
        partition.with_partition_size(signed(size_bytes))
    });
    let partitions = partitions.collect();
    DescribeLogDirsTopic::default().with_name(TopicName(text(name))).with_partitions(partitions)
}
