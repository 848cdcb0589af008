//! `straum cluster`: shows the state of the brokers, and shows and changes their configs.

use futures_util::future::join_all;
use serde_json::json;
use straum_client::Client;
use straum_client::configs::{ConfigResource, ConfigSource};

use super::output::{Output, Table, comma_separated, count, or_none, or_unknown, size};
use super::values::{self, ConfigChange, config_changes};
use super::{Action, AdminError, Confirmation, Result, retention};

pub(in crate::cli) const EXAMPLES: &str = "
  straum cluster status

  # Show the configs that differ from their defaults, and change one for all brokers
  straum cluster config
  straum cluster config set log.retention.ms=14d --yes
  straum cluster config unset log.retention.ms --yes
";

/// The subcommands of `straum cluster`.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterAction {
    /// Show the brokers and the number of partitions. Fails if a broker or a partition is
    /// unavailable.
    Status,

    /// Show the broker configs that are set, or change them for all brokers.
    Config {
        /// The change to make.
        #[command(subcommand)]
        change: Option<ConfigAction>,
        /// Also show the configs that have their default values.
        #[arg(long)]
        all: bool,
        /// The id of the broker to show. The default is the lowest.
        #[arg(long, value_name = "ID")]
        broker: Option<i32>,
    },
}

/// The subcommands of `straum cluster config`.
#[derive(Debug, clap::Subcommand)]
pub enum ConfigAction {
    /// Set dynamic configs for all brokers.
    ///
    /// A change of retention or compaction needs confirmation.
    Set {
        /// The configs and their new values.
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = values::config)]
        configs: Vec<(String, String)>,
        #[command(flatten)]
        confirmation: Confirmation,
    },

    /// Reset dynamic configs to each broker's static value or the default.
    Unset {
        /// The configs.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl Action for ClusterAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::Status => status(client, output).await,
            Self::Config { change: None, all, broker } => {
                show_configs(client, output, broker, all).await
            }
            Self::Config { broker: Some(_), .. } => {
                let advice = "configs are changed for all brokers; omit --broker";
                Err(AdminError::Usage(advice.into()))
            }
            Self::Config { change: Some(ConfigAction::Set { configs, confirmation }), .. } => {
                alter_configs(client, output, &config_changes(configs, Vec::new()), confirmation)
                    .await
            }
            Self::Config { change: Some(ConfigAction::Unset { names, confirmation }), .. } => {
                alter_configs(client, output, &config_changes(Vec::new(), names), confirmation)
                    .await
            }
        }
    }
}

async fn alter_configs(
    client: &Client,
    output: &Output,
    changes: &[ConfigChange],
    confirmation: Confirmation,
) -> Result {
    retention::confirm_for_cluster(changes, confirmation)?;
    client.alter_configs(ConfigResource::Cluster, changes).await?;
    let json = changes.iter().map(|(name, value)| json!({ "name": name, "value": value }));
    let sentences = changes.iter().map(|(name, value)| match value {
        Some(value) => format!("Set {name} to {value}."),
        None => format!("Unset {name}."),
    });
    output.report(&json.collect::<Vec<_>>(), sentences)
}

async fn show_configs(
    client: &Client,
    output: &Output,
    id: Option<i32>,
    shows_all: bool,
) -> Result {
    let brokers = client.describe_cluster().await?.brokers;
    let broker = brokers.iter().find(|broker| id.is_none_or(|id| id == broker.id));
    let broker = broker.ok_or_else(|| {
        AdminError::NotFound("no such broker; see `straum cluster status`".into())
    })?;
    let mut configs = client.describe_configs(ConfigResource::Broker(broker)).await?;
    configs.retain(|config| shows_all || config.source != ConfigSource::Default);
    // Straum reports cluster-wide configs as each broker's own, because Kafka's tools show no
    // others.
    let cluster_wide = client.describe_configs(ConfigResource::Cluster).await?;
    for config in configs.iter_mut().filter(|config| config.source == ConfigSource::Broker) {
        if cluster_wide.iter().any(|wide| wide.name == config.name && wide.value == config.value) {
            config.source = ConfigSource::Cluster;
        }
    }
    output.print(&configs, &Table::of_configs(&configs))
}

async fn status(client: &Client, output: &mut Output) -> Result {
    let cluster = client.describe_cluster().await?;
    let topics = client.list_topics().await?;
    let placements = || topics.iter().flat_map(|topic| &topic.placements);
    let log_dirs =
        join_all(cluster.brokers.iter().map(|broker| client.describe_log_dirs(broker))).await;

    let mut brokers = Vec::new();
    let mut rows = Table::new(["BROKER", "ADDRESS", "RACK", "STATE", "LEADERS", "FREE-DISK"]);
    for (broker, dirs) in cluster.brokers.iter().zip(log_dirs) {
        // A broker that rejects the request has still responded.
        let is_reachable = dirs.as_ref().err().is_none_or(|error| error.code().is_some());
        let dirs = output.if_permitted(dirs);
        let free = dirs.as_ref().map(|dirs| dirs.iter().map(|dir| size(dir.free_bytes)));
        let leaders = placements().filter(|placement| placement.leader == Some(broker.id)).count();
        rows.row(&[
            &broker.id,
            &broker.address,
            &or_none(broker.rack.as_ref()),
            &if is_reachable { "up" } else { "unreachable" },
            &leaders,
            &or_unknown(free.map(comma_separated)),
        ]);
        brokers.push(json!({
            "id": broker.id,
            "address": broker.address,
            "rack": broker.rack,
            "is_reachable": is_reachable,
            "leaders": leaders,
            "log_dirs": dirs,
        }));
    }

    let partitions = placements().count();
    let offline = placements().filter(|placement| placement.leader.is_none()).count();
    let under_replicated =
        placements().filter(|placement| placement.isr.len() < placement.replicas.len()).count();
    if offline > 0 {
        let partitions = count(offline, "partition");
        output.fail(AdminError::Failed(format!("{partitions} without a leader")));
    }
    let mut table = Table::default();
    table.row(&[&"Cluster id", &cluster.id]);
    table.row(&[&"Topics", &topics.len()]);
    table.row(&[
        &"Partitions",
        &format!("{partitions} ({offline} offline, {under_replicated} under-replicated)"),
    ]);
    table.append(&rows);
    let json = json!({
        "cluster_id": cluster.id,
        "topics": topics.len(),
        "partitions": partitions,
        "offline_partitions": offline,
        "under_replicated_partitions": under_replicated,
        "brokers": brokers,
    });
    output.print(&json, &table)
}
