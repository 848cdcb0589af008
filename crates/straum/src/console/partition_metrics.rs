//! The gauges of `/metrics` that have a series per partition. There can be millions, so they are
//! read from the broker's thread in pages, and rendered only as fast as the client reads.

use std::fmt::Write;
use std::sync::Arc;

use straum_engine::LogBounds;

use crate::broker::Broker;
use crate::cleaner::compaction::dirty_bytes;
use crate::groups::offsets::lag;
use crate::metadata::topics::Topic;

/// The number of partitions or committed offsets that one job visits.
const PAGE_SERIES: usize = 2_000;

/// A committed offset counts once more for each this many bytes of its group id.
const GROUP_ID_BYTES_PER_SERIES: usize = 256;

/// How a gauge gets its values.
#[derive(Clone, Copy)]
enum Source {
    /// From the log of each partition that this broker leads.
    Log(fn(&LogBounds) -> u64),
    /// From each partition that this broker compacts.
    DirtyBytes,
    /// From the committed offsets of each group that this broker coordinates.
    Lag,
}

/// A gauge with a series per partition.
#[derive(Clone, Copy)]
pub(super) struct PartitionGauge {
    name: &'static str,
    help: &'static str,
    source: Source,
}

pub(super) const PARTITION_GAUGES: [PartitionGauge; 6] = [
    PartitionGauge {
        name: "log_start_offset",
        help: "Log start offset of the partition: the earliest offset that can be fetched",
        source: Source::Log(|log| log.start_offset),
    },
    PartitionGauge {
        name: "high_watermark",
        help: "High watermark of the partition: the offset after the last record that consumers can read",
        source: Source::Log(|log| log.high_watermark),
    },
    PartitionGauge {
        name: "last_stable_offset",
        help: "Last stable offset of the partition: the first offset of its oldest open transaction, or the high watermark if none is open",
        source: Source::Log(|log| log.last_stable_offset),
    },
    PartitionGauge {
        name: "log_size_bytes",
        help: "Approximate size of the records in the partition, in bytes",
        source: Source::Log(|log| log.size_bytes),
    },
    PartitionGauge {
        name: "compaction_dirty_bytes",
        help: "Approximate size of the records in the partition that have not been compacted yet, in bytes",
        source: Source::DirtyBytes,
    },
    PartitionGauge {
        name: "group_lag",
        help: "Consumer group lag in the partition: the high watermark minus the committed offset",
        source: Source::Lag,
    },
];

/// Where a page starts: at a topic and partition, or at a group and log.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    name: String,
    partition: u32,
    log: String,
}

/// One series and its value.
pub(super) struct Sample {
    group: Option<Arc<str>>,
    topic: Arc<str>,
    partition: i32,
    value: u64,
}

/// Some samples, and where the next page starts.
pub(super) type Page = (Vec<Sample>, Option<Cursor>);

impl PartitionGauge {
    pub(super) fn render_header(self) -> String {
        let Self { name, help, .. } = self;
        format!("# HELP straum_{name} {help}.\n# TYPE straum_{name} gauge\n")
    }

    pub(super) fn render_sample(self, sample: &Sample, text: &mut String) {
        let Sample { group, topic, partition, value } = sample;
        write!(text, "straum_{}{{", self.name).ok();
        if let Some(group) = group {
            let group = group.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            write!(text, "group=\"{group}\",").ok();
        }
        writeln!(text, "topic=\"{topic}\",partition=\"{partition}\"}} {value}").ok();
    }

    pub(super) fn read_page(self, broker: &Broker, cursor: &Cursor) -> Page {
        match self.source {
            Source::Log(value) => read_partitions(broker, cursor, |topic, partition| {
                let partition = partition.cast_signed();
                let log = topic.log_name(partition)?;
                let is_leader = broker.is_partition_leader(topic, partition);
                is_leader.then(|| broker.engine().bounds(log).map_or(0, |bounds| value(&bounds)))
            }),
            Source::DirtyBytes => read_partitions(broker, cursor, |topic, partition| {
                dirty_bytes(broker, topic, partition)
            }),
            Source::Lag => read_lag(broker, cursor),
        }
    }
}

fn read_partitions(
    broker: &Broker,
    cursor: &Cursor,
    value: impl Fn(&Topic, u32) -> Option<u64>,
) -> Page {
    let mut partitions = broker.image().topics_from(&cursor.name).flat_map(|topic| {
        let first = if *topic.name == cursor.name { cursor.partition } else { 0 };
        (first..topic.partition_count()).map(move |partition| (topic, partition))
    });
    let samples = partitions.by_ref().take(PAGE_SERIES).filter_map(|(topic, partition)| {
        let (value, partition) = (value(topic, partition)?, partition.cast_signed());
        Some(Sample { group: None, topic: Arc::clone(&topic.name), partition, value })
    });
    let samples = samples.collect();
    let next = partitions.next().map(|(topic, partition)| Cursor {
        name: topic.name.to_string(),
        partition,
        ..Cursor::default()
    });
    (samples, next)
}

fn read_lag(broker: &Broker, cursor: &Cursor) -> Page {
    let (mut samples, mut visited, mut name) = (Vec::new(), 0, Arc::<str>::default());
    for (group, log, committed) in broker.engine().committed_offsets_from(&cursor.name, &cursor.log)
    {
        if visited >= PAGE_SERIES {
            return (samples, Some(Cursor { name: group.into(), partition: 0, log: log.into() }));
        }
        visited += 1 + group.len() / GROUP_ID_BYTES_PER_SERIES;
        let partition = broker.coordinated_shard(group).and(broker.image().partition_for_log(log));
        let Some((topic, partition)) = partition else { continue };
        if *name != *group {
            name = group.into();
        }
        let value = broker.engine().bounds(log).map_or(0, |bounds| lag(&bounds, &committed));
        let (group, topic) = (Some(Arc::clone(&name)), Arc::clone(&topic.name));
        samples.push(Sample { group, topic, partition, value });
    }
    (samples, None)
}
