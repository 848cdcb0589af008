//! Prepares the brokers for a run, before any fault is injected.

use std::io;
use std::time::SystemTime;

use super::settings::KafkaRunSettings;
use crate::kafka::client::{Client, RESPONSE_TIMEOUT};
use crate::kafka::state::SharedRunState;
use crate::kafka::state::topics::TopicLayout;
use crate::kafka::wire::compacted;
use crate::kafka::wire::errors::NOT_LEADER_OR_FOLLOWER;
use crate::kafka::wire::requests::{self, classic_groups, error_codes};
use crate::kafka::workloads::groups::ConsumerGroup;
use crate::kafka::workloads::topic_creation::{CREATE_TOPICS_TIMEOUT, create_topics_with_configs};
use crate::time::Nanos;

/// The number of topics that no group consumes. A transactional run instead has one output topic
/// per group.
const UNGROUPED_TOPICS: u32 = 2;

/// The number of partitions per topic.
const PARTITIONS: i32 = 4;

pub(super) fn plan_topics(settings: &KafkaRunSettings) -> TopicLayout {
    // A timestamp prefix gives each run its own topics and groups.
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let name = format!("check-{:x}", since_epoch.as_millis());
    let extra_topics = match (settings.share, settings.transactions) {
        (true, _) => 0,
        (false, true) => settings.groups,
        (false, false) => UNGROUPED_TOPICS,
    };
    TopicLayout {
        names: (0..settings.groups + extra_topics).map(|topic| format!("{name}-{topic}")).collect(),
        recreated: format!("{name}-renewed"),
        empty: format!("{name}-empty"),
        prefix: name,
        partitions: PARTITIONS,
        groups: settings.groups,
        has_compacted_topics: !settings.transactions && !settings.share,
        is_transactional: settings.transactions,
    }
}

/// Creates all topics. Falls back to non-compacted topics if the broker rejects the compaction
/// configs.
pub(super) fn create_topics(run: &mut SharedRunState) -> io::Result<()> {
    let even =
        run.topics.names.iter().step_by(2).chain([&run.topics.empty]).cloned().collect::<Vec<_>>();
    let odd = run.topics.names.iter().skip(1).step_by(2).cloned().collect::<Vec<_>>();
    create_topics_with_configs(run, &even, &[])?;
    if run.topics.has_compacted_topics {
        run.topics.has_compacted_topics =
            create_topics_with_configs(run, &odd, &compacted::TOPIC_CONFIGS).is_ok();
    }
    if run.topics.has_compacted_topics || odd.is_empty() {
        Ok(())
    } else {
        create_topics_with_configs(run, &odd, &[])
    }
}

/// Returns whether a broker rejects requests for partitions that it does not lead.
pub(super) fn requires_leader_routing(run: &SharedRunState) -> bool {
    let partitions = run.topics.partitions(&run.topics.all_keys());
    run.listen_addresses().skip(1).any(|_| {
        // New connections are round-robin, so each request goes to a different broker.
        let request = requests::list_offsets(&partitions, false);
        let ends = Client::new(run).call(&request, RESPONSE_TIMEOUT);
        ends.is_ok_and(|ends| error_codes(&ends).contains(&NOT_LEADER_OR_FOLLOWER))
    })
}

/// Waits until the group coordinators serve `OffsetFetch`. The first request can be slow, because
/// Kafka creates its 50-partition offsets topic on demand. Errors are ignored here; they surface in
/// the members' requests.
pub(super) fn wait_for_coordinators(run: &SharedRunState, groups: &[ConsumerGroup]) {
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    for group in groups {
        let partitions = run.topics.partitions(&run.topics.group_keys(group.number));
        let request = classic_groups::offset_fetch(&group.name, &partitions);
        let _ =
            Client::for_group_coordinator(run, &group.name).call_with_retry(&request, error_codes);
    }
    run.set_deadline_in(Nanos::MAX);
}
