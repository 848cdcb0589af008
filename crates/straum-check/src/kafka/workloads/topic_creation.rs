//! Creates the topics that a workload needs before it starts.

use std::io;

use crate::history::TOPIC_ALREADY_EXISTS;
use crate::kafka::client::Client;
use crate::kafka::state::SharedRunState;
use crate::kafka::wire::errors::error_name;
use crate::kafka::wire::requests;
use crate::time::{MILLISECOND, Nanos, SECOND};

/// The timeout for creating topics.
pub(crate) const CREATE_TOPICS_TIMEOUT: Nanos = 20 * SECOND;

/// Returns the broker-side timeout for topic administration requests.
pub(super) fn admin_timeout_ms() -> i32 {
    i32::try_from(CREATE_TOPICS_TIMEOUT / MILLISECOND).unwrap_or(i32::MAX)
}

pub(crate) fn create_topics_with_configs(
    run: &SharedRunState,
    names: &[String],
    configs: &[(&str, &str)],
) -> io::Result<()> {
    let shape = (run.topics.partitions, run.replication_factor());
    let request = requests::create_topics(names, shape, configs, admin_timeout_ms());
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    let created = Client::new(run).call_with_retry(&request, |created| {
        // The topic already exists if an earlier attempt succeeded but its response was lost.
        created
            .iter()
            .map(|(_, code)| if *code == TOPIC_ALREADY_EXISTS { 0 } else { *code })
            .collect()
    });
    run.set_deadline_in(Nanos::MAX);
    let created = created
        .map_err(|error| io::Error::other(format!("cannot create topics: {}", error.text)))?;
    match created.iter().find(|(_, code)| *code != 0 && *code != TOPIC_ALREADY_EXISTS) {
        Some((topic, code)) => {
            Err(io::Error::other(format!("cannot create topic {topic}: {}", error_name(*code))))
        }
        None => Ok(()),
    }
}
