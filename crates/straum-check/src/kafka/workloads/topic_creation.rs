//! Creates the topics that a workload needs before it starts.

use std::io;
use std::time::Duration;

use crate::history::TOPIC_ALREADY_EXISTS;
use crate::kafka::client::Client;
use crate::kafka::state::SharedRunState;
use crate::kafka::wire::errors::error_name;
use crate::kafka::wire::requests::topics::{self, CreatedTopic};
use crate::time::{Nanos, SECOND};

/// The timeout for creating topics.
pub(crate) const CREATE_TOPICS_TIMEOUT: Nanos = 20 * SECOND;

/// The broker-side timeout for topic administration requests.
pub(super) const ADMIN_TIMEOUT: Duration = Duration::from_nanos(CREATE_TOPICS_TIMEOUT);

pub(crate) fn create_topics_with_configs(
    run: &SharedRunState,
    names: &[String],
    configs: &[(&str, &str)],
) -> io::Result<()> {
    let shape = run.topic_shape(run.topics.partitions);
    let request = topics::create_topics(names, shape, configs, ADMIN_TIMEOUT);
    run.set_deadline_in(CREATE_TOPICS_TIMEOUT);
    let response = Client::new(run).call_with_retry(&request, |created| {
        created.iter().filter(|topic| !topic_exists(topic)).map(|topic| topic.code).collect()
    });
    run.set_deadline_in(Nanos::MAX);

    let created = response
        .map_err(|error| io::Error::other(format!("cannot create topics: {}", error.text)))?;
    let Some(failed) = created.iter().find(|topic| !topic_exists(topic)) else { return Ok(()) };
    let reason = error_name(failed.code);
    Err(io::Error::other(format!("cannot create topic {}: {reason}", failed.name)))
}

/// Returns whether a topic exists after `CreateTopics`. It already exists if an earlier attempt
/// succeeded, but that attempt's response was lost.
pub(super) fn topic_exists(topic: &CreatedTopic) -> bool {
    matches!(topic.code, 0 | TOPIC_ALREADY_EXISTS)
}
