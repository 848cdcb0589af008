//! `straum group`: shows consumer groups and their lag, resets their offsets, and deletes them.

use std::collections::HashMap;

use clap::ArgGroup;
use serde_json::json;

use super::output::{Output, Table, count, or_none, or_unknown, quoted_list};
use super::{Action, AdminError, Confirmation, Result, values};
use crate::client::error::ClientError;
use crate::client::groups::{Group, ListedGroup, Offsets};
use crate::client::offsets::OffsetSpec;
use crate::client::{Client, TopicPartition, require_all};

pub(in crate::cli) const EXAMPLES: &str = "
  # Find the groups that lag, and the member that is responsible
  straum group list
  straum group describe shop

  # After stopping the group's consumers, skip a record that they cannot process
  straum group reset-offsets shop --topic fruit --partition 0 --shift-by 1 --yes

  # See what it would mean to process the last hour again
  straum group reset-offsets shop --to 1h --dry-run

  straum group delete shop --yes
";

/// The subcommands of `straum group`.
#[derive(Debug, clap::Subcommand)]
pub enum GroupAction {
    /// List the groups, with their total lag.
    List,

    /// Show a group's members, and its committed offset and lag in each partition.
    ///
    /// In an assigned partition without a committed offset, all records count as lag.
    Describe {
        /// The group.
        group: String,
    },

    /// Move the committed offsets of a group that has no active members.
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
            Self::Describe { group } => describe(output, &client.describe_group(&group).await?),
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

/// Returns a group's lag as a number and as a cell. A group that has neither assignments nor
/// offsets has no lag, which is not the same as having read everything.
fn total_lag(group: &Group) -> (Option<i64>, String) {
    if group.partitions.is_empty() {
        (None, or_none(None::<i64>))
    } else {
        (group.lag(), or_unknown(group.lag()))
    }
}

async fn list(client: &Client, output: &mut Output) -> Result {
    let (listed, errors) = client.list_groups().await?;
    for error in errors {
        output.fail(AdminError::from(error).with_note("That broker's groups are missing"));
    }
    let ids: Vec<_> = listed.iter().map(|group| group.id.clone()).collect();
    let mut described = client.describe_groups(&ids).await;
    let (mut json, mut table) =
        (Vec::new(), Table::new(["GROUP", "TYPE", "STATE", "MEMBERS", "LAG"]));
    for ListedGroup { id, group_type, state } in listed {
        // A group that is not found has another type, or has just been deleted.
        let group =
            described.remove(&id).filter(|it| !it.as_ref().is_err_and(ClientError::is_not_found));
        let group = group.and_then(|group| output.or_fail(group));
        if let Some(group) = &group {
            report_unknown_lag(output, group);
        }
        let members = group.as_ref().map(|group| group.members.len());
        let (lag, lag_cell) = group.as_ref().map_or((None, or_unknown(None::<i64>)), total_lag);
        table.row(&[&id, &group_type, &state, &or_unknown(members), &lag_cell]);
        json.push(json!({ "group": id, "type": group_type, "state": state, "members": members, "lag": lag }));
    }
    output.print(&json, &table)
}

fn describe(output: &mut Output, group: &Group) -> Result {
    report_unknown_lag(output, group);
    let mut table = Table::default();
    table.row(&[&"Group", &group.id]);
    table.row(&[&"Type", &group.group_type]);
    table.row(&[&"State", &group.state]);
    table.row(&[&"Coordinator", &or_unknown(group.coordinator)]);
    table.row(&[&"Lag", &total_lag(group).1]);

    let members: HashMap<_, _> = group.members.iter().map(|it| (&it.member_id, it)).collect();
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
    table.append(&rows);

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
    let mut json = json!(group);
    json["lag"] = json!(total_lag(group).0);
    output.print(&json, &table)
}

fn require_empty(group: &Group) -> Result {
    if group.members.is_empty() {
        return Ok(());
    }
    let (id, members) = (&group.id, count(group.members.len(), "active member"));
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
                if !self.dry_run {
                    require_empty(&group)?;
                }
                let entries = group.partitions.into_iter();
                entries.filter_map(|it| Some((it.partition, it.committed_offset?))).collect()
            }
            // A group whose consumers never committed is forgotten when the last one leaves.
            Err(error) if error.is_not_found() && self.topic.is_some() => {
                output.warn(&format!("group {id:?} does not exist, and is created by a reset"));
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

        let (mut json, mut table) =
            (Vec::new(), Table::new(["TOPIC", "PARTITION", "OLD-OFFSET", "NEW-OFFSET"]));
        for (key @ TopicPartition { topic, partition }, new) in &offsets {
            let old = committed.get(key);
            table.row(&[topic, partition, &or_none(old), new]);
            json.push(json!({ "topic": topic, "partition": partition, "old_offset": old, "new_offset": new }));
        }
        if !self.dry_run {
            let question = format!("Reset {} of group {id:?}?", count(offsets.len(), "offset"));
            self.confirmation.ask(&table, &question)?;
            client.reset_offsets(id, &offsets).await?;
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
            let current = committed.get(&partition).map_or(log.start, |it| log.start.max(*it));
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
        output.or_fail(
            group.map_err(AdminError::from).and_then(|it| require_empty(&it).map(|()| it.id)),
        )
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
