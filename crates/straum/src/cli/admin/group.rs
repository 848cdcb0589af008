//! `straum group`: shows consumer groups and share groups with their lag, changes their configs,
//! resets their offsets, and deletes them.

use std::collections::HashMap;

use clap::ArgGroup;
use serde_json::json;
use straum_client::configs::{ConfigResource, ConfigSource};
use straum_client::error::ClientError;
use straum_client::groups::{Group, GroupListing, ListedGroup, Offsets};
use straum_client::offsets::OffsetSpec;
use straum_client::{Client, TopicPartition, require_all};

use super::output::{Output, Table, count, or_none, or_unknown, quoted_list};
use super::values::{self, ConfigChange, config_changes};
use super::{Action, AdminError, Confirmation, Result};
use crate::cli::time::format_time;

pub(in crate::cli) const EXAMPLES: &str = "
  # Find the groups that lag, and the member that is responsible
  straum group list
  straum group describe shop

  # After stopping the group's consumers, skip a record that they cannot process
  straum group reset-offsets shop --topic fruit --partition 0 --shift-by 1 --yes

  # See what it would mean to process the last hour again
  straum group reset-offsets shop --to 1h --dry-run

  # Before its first worker starts, make a share group read the records that already exist
  straum group alter workers --config share.auto.offset.reset=earliest

  straum group delete shop --yes
";

/// The subcommands of `straum group`.
#[derive(Debug, clap::Subcommand)]
pub enum GroupAction {
    /// List the groups, with their total lag.
    List,

    /// Show a group's members, and its committed offset and lag in each partition.
    ///
    /// In an assigned partition without a committed offset, all records count as lag. A share
    /// group has a start offset instead, from its first fetch on, and its unfinished records count.
    /// Those that wait for a retry backoff are listed with the time of the next retry.
    Describe {
        /// The group.
        group: String,
    },

    /// Change a group's configs. The group need not exist, and they outlive it.
    #[command(group = ArgGroup::new("change").required(true).multiple(true))]
    Alter {
        /// The group.
        group: String,
        /// Set a group config, such as share.record.lock.duration.ms=2m. May be repeated.
        #[arg(short, long, group = "change", value_name = "NAME=VALUE")]
        #[arg(value_parser = values::config)]
        config: Vec<(String, String)>,
        /// Reset a group config to its default. May be repeated.
        #[arg(long, group = "change", value_name = "NAME")]
        delete_config: Vec<String>,
    },

    /// Move the committed offsets of a group that has no active members.
    ///
    /// For a share group, this moves the start offsets. Records from there on are delivered again,
    /// even if they were acknowledged.
    #[command(alias = "reset")]
    ResetOffsets(ResetArgs),

    /// Delete groups that have no active members, with their committed offsets.
    Delete {
        /// The groups.
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The arguments of `straum group reset-offsets`.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("target").required(true))]
pub struct ResetArgs {
    /// The group.
    group: String,

    /// The new position: earliest, latest, an offset, -N for N before the end, an age such as 15m,
    /// or a time such as 2026-01-31T12:00:00Z.
    #[arg(long, group = "target", value_name = "POSITION")]
    #[arg(allow_negative_numbers = true, value_parser = values::position)]
    to: Option<OffsetSpec>,

    /// Move forward by N offsets, or back if N is negative. Without a committed offset, this counts
    /// from the earliest one.
    #[arg(long, group = "target", value_name = "N", allow_negative_numbers = true)]
    shift_by: Option<i64>,

    /// Reset the partitions of this topic. By default, all that have a committed offset are reset.
    #[arg(short, long)]
    topic: Option<String>,

    /// Reset only this partition of --topic.
    #[arg(short, long, value_name = "N", requires = "topic")]
    partition: Option<i32>,

    /// If the group does not exist, create a share group rather than a consumer group.
    #[arg(long)]
    share: bool,

    /// Show the new offsets without committing them.
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    confirmation: Confirmation,
}

impl Action for GroupAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::List => list(client, output).await,
            Self::Describe { group } => describe(client, output, &group).await,
            Self::Alter { group, config, delete_config } => {
                alter(client, output, &group, &config_changes(config, delete_config)).await
            }
            Self::ResetOffsets(args) => args.run(client, output).await,
            Self::Delete { groups, confirmation } => {
                delete(client, output, &groups, confirmation).await
            }
        }
    }
}

/// Reports the first reason why a group's lag is unknown.
fn report_unknown_lag(output: &mut Output, group: &Group) {
    if let Some(error) = group.errors.first() {
        output.fail(error.clone());
    }
}

/// Returns a group's lag. A group that has neither assignments nor offsets has no lag, which is not
/// the same as having read everything.
fn total_lag(group: &Group) -> Option<i64> {
    group.lag().filter(|_| !group.partitions.is_empty())
}

/// Formats [`total_lag`] for a table, which tells a group without lag from one whose lag is
/// unknown.
fn format_total_lag(group: &Group) -> String {
    let lag = total_lag(group);
    if group.partitions.is_empty() { or_none(lag) } else { or_unknown(lag) }
}

async fn list(client: &Client, output: &mut Output) -> Result {
    let GroupListing { groups: listed, errors } = client.list_groups().await?;
    for error in errors {
        output.fail(AdminError::from(error).with_note("That broker's groups are missing"));
    }
    let ids: Vec<_> = listed.iter().map(|group| group.id.clone()).collect();
    let mut described = client.describe_groups(&ids).await;
    let mut json = Vec::new();
    let mut table = Table::new(["GROUP", "TYPE", "STATE", "MEMBERS", "LAG"]);
    for ListedGroup { id, group_type, state } in listed {
        // A group that is not found has another type, or has just been deleted.
        let group = described
            .remove(&id)
            .filter(|group| !group.as_ref().is_err_and(ClientError::is_not_found));
        let group = group.and_then(|group| output.or_fail(group));
        if let Some(group) = &group {
            report_unknown_lag(output, group);
        }
        let members = group.as_ref().map(|group| group.members.len());
        let lag_cell = or_unknown(group.as_ref().map(format_total_lag));
        table.row(&[&id, &group_type, &state, &or_unknown(members), &lag_cell]);
        json.push(json!({
            "group": id,
            "type": group_type,
            "state": state,
            "members": members,
            "lag": group.as_ref().and_then(total_lag),
        }));
    }
    output.print(&json, &table)
}

async fn describe(client: &Client, output: &mut Output, id: &str) -> Result {
    let group = match client.describe_group(id).await {
        Err(error) if !error.is_not_found() => return Err(error.into()),
        group => group,
    };
    // Kafka has group configs only from 4.0 on, and they need a permission of their own.
    let mut configs = client.describe_configs(ConfigResource::Group(id)).await.ok();
    if let Some(configs) = &mut configs {
        configs.retain(|config| config.source == ConfigSource::Group);
    }
    let has_configs = configs.as_ref().is_some_and(|configs| !configs.is_empty());
    let group = &match group {
        Err(error) if has_configs => {
            let note = "Its configs are stored, and apply once its first member has joined";
            return Err(AdminError::from(error).with_note(note));
        }
        group => group?,
    };
    report_unknown_lag(output, group);

    let mut table = Table::default();
    table.row(&[&"Group", &group.id]);
    table.row(&[&"Type", &group.group_type]);
    table.row(&[&"State", &group.state]);
    table.row(&[&"Coordinator", &or_unknown(group.coordinator)]);
    table.row(&[&"Lag", &format_total_lag(group)]);

    let partition_table =
        if group.is_share() { share_partition_table } else { consumer_partition_table };
    table.append(&partition_table(group));
    if group.partitions.iter().any(|entry| entry.delayed.is_some()) {
        table.append(&delayed_records_table(group));
    }

    if !group.members.is_empty() {
        let mut rows = Table::new(["MEMBER-ID", "CLIENT-ID", "HOST", "PARTITIONS"]);
        for member in &group.members {
            rows.row(&[
                &member.member_id,
                &member.client_id,
                &member.host,
                &member.assignment.len(),
            ]);
        }
        table.append(&rows);
    }
    if let Some(configs) = configs.as_ref().filter(|_| has_configs) {
        table.append(&Table::of_configs(configs));
    }
    let mut json = json!(group);
    json["configs"] = json!(configs);
    json["lag"] = json!(total_lag(group));
    output.print(&json, &table)
}

fn consumer_partition_table(group: &Group) -> Table {
    let members: HashMap<_, _> =
        group.members.iter().map(|member| (&member.member_id, member)).collect();
    let mut rows =
        Table::new(["TOPIC", "PARTITION", "COMMITTED", "LOG-END", "LAG", "CLIENT-ID", "HOST"]);
    for entry in &group.partitions {
        let owner = entry.member_id.as_ref().and_then(|id| members.get(id));
        rows.row(&[
            &entry.partition.topic,
            &entry.partition.partition,
            &or_none(entry.committed_offset),
            &or_unknown(entry.log_end_offset),
            &or_unknown(entry.lag),
            &or_none(owner.map(|member| &member.client_id)),
            &or_none(owner.map(|member| &member.host)),
        ]);
    }
    rows
}

fn delayed_records_table(group: &Group) -> Table {
    let mut rows = Table::new(["TOPIC", "PARTITION", "IN-BACKOFF", "NEXT-RETRY"]);
    for entry in &group.partitions {
        let Some(delayed) = entry.delayed else { continue };
        let next_retry = format_time(delayed.next_retry_ms);
        rows.row(&[
            &entry.partition.topic,
            &entry.partition.partition,
            &delayed.count,
            &next_retry,
        ]);
    }
    rows
}

fn share_partition_table(group: &Group) -> Table {
    let mut rows = Table::new(["TOPIC", "PARTITION", "START-OFFSET", "LOG-END", "LAG"]);
    for entry in &group.partitions {
        rows.row(&[
            &entry.partition.topic,
            &entry.partition.partition,
            &or_none(entry.committed_offset),
            &or_unknown(entry.log_end_offset),
            &or_unknown(entry.lag),
        ]);
    }
    rows
}

async fn alter(client: &Client, output: &Output, id: &str, changes: &[ConfigChange]) -> Result {
    client.alter_configs(ConfigResource::Group(id), changes).await?;
    let sentences = changes.iter().map(|(config, value)| match value {
        Some(value) => format!("Set {config} of group {id:?} to {value}."),
        None => format!("Reset {config} of group {id:?} to its default."),
    });
    output.report(&json!({ "group": id }), sentences)
}

fn require_empty(group: &Group) -> Result {
    if group.members.is_empty() {
        return Ok(());
    }
    let id = &group.id;
    let members = count(group.members.len(), "active member");
    Err(AdminError::Failed(format!(
        "group {id:?} has {members}; stop its consumers first. One that was killed remains a \
         member until its session times out"
    )))
}

impl ResetArgs {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        let id = &self.group;
        let committed = match client.describe_group(id).await {
            Ok(group) => {
                if self.share && !group.is_share() {
                    return Err(AdminError::Failed(format!("group {id:?} is not a share group")));
                }
                if !self.dry_run {
                    require_empty(&group)?;
                }
                group.into_committed_offsets()
            }
            // A group whose consumers never committed is forgotten when the last one leaves.
            Err(error) if error.is_not_found() && self.topic.is_some() => {
                let kind = if self.share { "share" } else { "consumer" };
                output.warn(&format!(
                    "group {id:?} does not exist, and is created by a reset, as a {kind} group"
                ));
                Offsets::new()
            }
            Err(error) if error.is_not_found() => {
                return Err(AdminError::from(error).with_note("Pass --topic to create it"));
            }
            Err(error) => return Err(error.into()),
        };

        let partitions = match &self.topic {
            Some(topic) => client.describe_topic(topic).await?.select_partitions(self.partition)?,
            None => committed.keys().cloned().collect(),
        };
        if partitions.is_empty() {
            return Err(AdminError::Usage(format!(
                "group {id:?} has no committed offsets; pass --topic"
            )));
        }
        let offsets = self.new_offsets(client, &partitions, &committed).await?;
        if let Some(OffsetSpec::Offset(target @ 0..)) = self.to
            && offsets.values().any(|offset| *offset != target)
        {
            output.warn(&format!("offset {target} is out of range; using the nearest one"));
        }

        let mut json = Vec::new();
        let mut table = Table::new(["TOPIC", "PARTITION", "OLD-OFFSET", "NEW-OFFSET"]);
        for (key @ TopicPartition { topic, partition }, new) in &offsets {
            let old = committed.get(key);
            table.row(&[topic, partition, &or_none(old), new]);
            json.push(json!({
                "topic": topic,
                "partition": partition,
                "old_offset": old,
                "new_offset": new,
            }));
        }
        if !self.dry_run {
            let question = format!("Reset {} of group {id:?}?", count(offsets.len(), "offset"));
            self.confirmation.ask(&table, &question)?;
            if self.share {
                client.reset_start_offsets(id, &offsets).await?;
            } else {
                client.reset_offsets(id, &offsets).await?;
            }
        }
        output.print(&json, &table)
    }

    async fn new_offsets(
        &self,
        client: &Client,
        partitions: &[TopicPartition],
        committed: &Offsets,
    ) -> Result<Offsets> {
        if let Some(position) = self.to {
            return Ok(require_all(client.resolve_offsets(partitions, position).await)?);
        }
        let logs = require_all(client.log_ranges(partitions).await)?;
        let shifted = logs.into_iter().map(|(partition, log)| {
            let current =
                committed.get(&partition).map_or(log.start, |offset| log.start.max(*offset));
            let shifted = current.saturating_add(self.shift_by.unwrap_or(0));
            (partition, shifted.clamp(log.start, log.end))
        });
        Ok(shifted.collect())
    }
}

async fn delete(
    client: &Client,
    output: &mut Output,
    ids: &[String],
    confirmation: Confirmation,
) -> Result {
    let groups = client.describe_groups(ids).await.into_values().filter_map(|group| {
        let group = output.or_fail(group)?;
        output.or_fail(require_empty(&group))?;
        Some(group.id)
    });
    let ids: Vec<_> = groups.collect();
    if !ids.is_empty() {
        let question = format!("Delete {} with all committed offsets?", quoted_list("group", &ids));
        confirmation.ask(&Table::default(), &question)?;
    }
    let mut deleted = Vec::new();
    for id in ids {
        deleted.extend(output.or_fail(client.delete_group(&id).await).map(|()| id));
    }
    let json: Vec<_> = deleted.iter().map(|id| json!({ "group": id })).collect();
    output.report(&json, deleted.iter().map(|id| format!("Deleted group {id:?}.")))
}
