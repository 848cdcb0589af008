//! `straum topic`: lists, describes, creates, alters and deletes topics.

use clap::{ArgGroup, value_parser};
use kafka_protocol::error::ResponseError;
use serde_json::json;
use straum_client::Client;
use straum_client::configs::{ConfigResource, ConfigSource};
use straum_client::topics::{CreatedTopic, NewTopic};

use super::consume::ConsumeArgs;
use super::output::{
    Output, Table, comma_separated, count, or_none, or_unknown, quoted_list, size,
};
use super::produce::ProduceArgs;
use super::retention::{self, RETENTION_CONFIGS};
use super::values::{self, ConfigChange, config_changes};
use super::{Action, AdminError, Confirmation, Result};

pub(in crate::cli) const EXAMPLES: &str = "
  straum topic create fruit --partitions 3 --config retention.ms=1d
  echo apple | straum topic produce fruit
  straum topic consume fruit --until-end

  # Consume as a member of a group, which remembers its offsets
  straum topic consume fruit --group shop --until-end

  straum topic alter fruit --partitions 6 --config retention.ms=7d
  straum topic describe fruit
  straum topic list --json
";

/// The subcommands of `straum topic`.
#[derive(Debug, clap::Subcommand)]
pub enum TopicAction {
    /// List the topics.
    List,

    /// Show a topic's partitions, offsets, size and configs.
    Describe {
        /// The topic.
        topic: String,
        /// Show all configs, not only retention and those that are set on the topic.
        #[arg(long)]
        all: bool,
    },

    /// Create topics.
    Create {
        /// The topics.
        #[arg(required = true, value_name = "TOPIC")]
        topics: Vec<String>,
        /// The number of partitions. The default is the broker's num.partitions.
        #[arg(short, long, value_name = "N", value_parser = value_parser!(i32).range(1..))]
        partitions: Option<i32>,
        /// The replication factor. Straum only reports it: a cluster's storage replicates all
        /// topics alike, and a standalone broker has one copy.
        #[arg(short, long, value_name = "N", value_parser = value_parser!(i16).range(1..))]
        replication_factor: Option<i16>,
        /// A topic config, such as retention.ms=1d. May be repeated.
        #[arg(short, long, value_name = "NAME=VALUE", value_parser = values::config)]
        config: Vec<(String, String)>,
        /// Succeed without a change if a topic exists already.
        #[arg(long)]
        if_not_exists: bool,
    },

    /// Change a topic's configs, or add partitions.
    ///
    /// A retention change that would delete existing records needs confirmation.
    #[command(group = ArgGroup::new("change").required(true).multiple(true))]
    Alter {
        /// The topic.
        topic: String,
        /// Increase the number of partitions to this. Keys then map to other partitions.
        #[arg(short, long, group = "change", value_name = "N")]
        #[arg(value_parser = value_parser!(i32).range(1..))]
        partitions: Option<i32>,
        /// Set a topic config. May be repeated.
        #[arg(short, long, group = "change", value_name = "NAME=VALUE")]
        #[arg(value_parser = values::config)]
        config: Vec<(String, String)>,
        /// Reset a topic config to its default. May be repeated.
        #[arg(long, group = "change", value_name = "NAME")]
        delete_config: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },

    /// Delete topics and all their records.
    Delete {
        /// The topics.
        #[arg(required = true, value_name = "TOPIC")]
        topics: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },

    /// Produce a record for each line of stdin.
    Produce(ProduceArgs),

    /// Print a topic's records, and wait for more.
    Consume(ConsumeArgs),
}

impl Action for TopicAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::List => list(client, output).await,
            Self::Describe { topic, all } => describe(client, output, &topic, all).await,
            Self::Create { topics, partitions, replication_factor, config, if_not_exists } => {
                let topics = topics.into_iter().map(|name| NewTopic {
                    name,
                    partitions,
                    replication_factor,
                    configs: config.clone(),
                });
                create(client, output, topics, if_not_exists).await
            }
            Self::Alter { topic, partitions, config, delete_config, confirmation } => {
                let changes = config_changes(config, delete_config);
                alter(client, output, &topic, partitions, &changes, confirmation).await
            }
            Self::Delete { topics, confirmation } => {
                delete(client, output, &topics, confirmation).await
            }
            Self::Produce(args) => args.run(client, output).await,
            Self::Consume(args) => args.run(client, output).await,
        }
    }
}

async fn list(client: &Client, output: &Output) -> Result {
    let mut json = Vec::new();
    let mut table = Table::new(["TOPIC", "PARTITIONS", "REPLICAS"]);
    for topic in client.list_topics().await? {
        let partitions = topic.placements.len();
        let replicas = topic.replication_factor();
        table.row(&[&topic.name, &partitions, &replicas]);
        json.push(json!({
            "topic": topic.name,
            "partitions": partitions,
            "replication_factor": replicas,
            "is_internal": topic.is_internal,
        }));
    }
    output.print(&json, &table)
}

async fn describe(client: &Client, output: &mut Output, name: &str, shows_all: bool) -> Result {
    let topic = client.describe_topic(name).await?;
    let partitions = topic.partitions();
    let (logs, sizes, configs) = tokio::join!(
        client.log_ranges(&partitions),
        client.partition_sizes(&partitions),
        client.describe_configs(ConfigResource::Topic(name))
    );

    let mut rows =
        Table::new(["PARTITION", "LEADER", "REPLICAS", "ISR", "LOG-START", "LOG-END", "SIZE"]);
    let mut entries = Vec::new();
    let mut total_bytes = Some(0);
    let states = topic.placements.iter().zip(logs.into_values().zip(sizes.into_values()));
    for (index, (placement, (log, bytes))) in states.enumerate() {
        let log = output.or_fail(log);
        let bytes = output.if_permitted(bytes);
        let start = log.as_ref().map(|log| log.start);
        let end = log.map(|log| log.end);
        total_bytes = total_bytes.zip(bytes).map(|(total, bytes)| bytes.saturating_add(total));
        rows.row(&[
            &index,
            &or_none(placement.leader),
            &comma_separated(&placement.replicas),
            &comma_separated(&placement.isr),
            &or_unknown(start),
            &or_unknown(end),
            &or_unknown(bytes.map(size)),
        ]);
        entries.push(json!({
            "partition": index,
            "leader": placement.leader,
            "replicas": placement.replicas,
            "isr": placement.isr,
            "log_start_offset": start,
            "log_end_offset": end,
            "size_bytes": bytes,
        }));
    }

    let mut table = Table::default();
    table.row(&[&"Topic", &name]);
    table.row(&[&"Partitions", &partitions.len()]);
    table.row(&[&"Replicas", &topic.replication_factor()]);
    table.row(&[&"Size", &or_unknown(total_bytes.map(size))]);
    table.append(&rows);
    let configs = output.if_permitted(configs);
    if let Some(configs) = &configs {
        table.append(&Table::of_configs(configs.iter().filter(|config| {
            shows_all
                || config.source == ConfigSource::Topic
                || RETENTION_CONFIGS.contains(&&*config.name)
        })));
    }
    let json = json!({
        "topic": name,
        "size_bytes": total_bytes,
        "partitions": entries,
        "configs": configs,
    });
    output.print(&json, &table)
}

async fn create(
    client: &Client,
    output: &mut Output,
    topics: impl Iterator<Item = NewTopic>,
    may_exist: bool,
) -> Result {
    let mut json = Vec::new();
    let mut sentences = Vec::new();
    for topic in topics {
        let name = &topic.name;
        match client.create_topic(&topic).await {
            Ok(CreatedTopic { partitions, replication_factor }) => {
                sentences.push(format!(
                    "Created topic {name:?} with {}.",
                    count(partitions, "partition")
                ));
                json.push(json!({
                    "topic": name,
                    "partitions": partitions,
                    "replication_factor": replication_factor,
                }));
            }
            Err(error) if may_exist && error.code() == Some(ResponseError::TopicAlreadyExists) => {
                sentences.push(format!("Topic {name:?} already exists."));
            }
            Err(error) => output.fail(error),
        }
    }
    output.report(&json, sentences)
}

async fn alter(
    client: &Client,
    output: &Output,
    name: &str,
    partitions: Option<i32>,
    changes: &[ConfigChange],
    confirmation: Confirmation,
) -> Result {
    retention::confirm_for_topic(client, name, changes, confirmation).await?;
    // Configs come first, because new partitions cannot be taken back if a config is rejected.
    if !changes.is_empty() {
        client.alter_configs(ConfigResource::Topic(name), changes).await?;
    }
    if let Some(partitions) = partitions {
        client.create_partitions(name, partitions).await.map_err(|error| match changes {
            [] => error.into(),
            _ => AdminError::from(error).with_note("The configs have been changed"),
        })?;
    }
    let sentences = changes.iter().map(|(config, value)| match value {
        Some(value) => format!("Set {config} of topic {name:?} to {value}."),
        None => format!("Reset {config} of topic {name:?} to its default."),
    });
    let grown =
        partitions.map(|total| format!("Topic {name:?} now has {}.", count(total, "partition")));
    output.report(&json!({ "topic": name }), sentences.chain(grown))
}

async fn delete(
    client: &Client,
    output: &mut Output,
    names: &[String],
    confirmation: Confirmation,
) -> Result {
    let topics = client.describe_topics(names).await.into_values();
    let names: Vec<_> = topics.filter_map(|topic| Some(output.or_fail(topic)?.name)).collect();
    if !names.is_empty() {
        let question = format!("Delete {} with all records?", quoted_list("topic", &names));
        confirmation.ask(&Table::default(), &question)?;
    }
    let mut deleted = Vec::new();
    for name in names {
        deleted.extend(output.or_fail(client.delete_topic(&name).await).map(|()| name));
    }
    let json: Vec<_> = deleted.iter().map(|name| json!({ "topic": name })).collect();
    output.report(&json, deleted.iter().map(|name| format!("Deleted topic {name:?}.")))
}
