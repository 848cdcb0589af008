//! `straum topic consume`: prints records, alone or as a member of a consumer group.
//!
//! A group's offsets are committed only for records that have been written to stdout, so a record
//! may be printed twice but is never skipped.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};
use std::ops::ControlFlow;
use std::pin::pin;
use std::process;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use futures_util::future::select;
use kafka_protocol::error::ResponseError;
use straum_client::consumer::{Consumer, Fetched};
use straum_client::groups::Offsets;
use straum_client::membership::Membership;
use straum_client::offsets::{IsolationLevel, OffsetSpec};
use straum_client::topics::Topic;
use straum_client::{Client, TopicPartition, require_all};
use straum_protocol::records::MAX_DECOMPRESSED_BYTES;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::output::Output;
use super::record_format::RecordFormat;
use super::{AdminError, EXIT_FAILED, Result, values};
use crate::cli::client_options::variable;

/// The size of the buffer for stdout, in bytes.
const OUTPUT_BUFFER_BYTES: usize = 64 * 1024;

/// How often a consumer outside a group looks for new partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(5);

const REMOVED_WARNING: &str = "the group has removed this member, probably because stdout was \
    blocked; other members may repeat its last records";

/// The arguments of `straum topic consume`.
#[derive(Debug, clap::Args)]
pub struct ConsumeArgs {
    /// The topic.
    topic: String,

    /// Join this consumer group, start at its committed offsets, and commit what is printed.
    #[arg(short, long, value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,

    /// Read only this partition.
    #[arg(short, long, value_name = "N", conflicts_with = "group")]
    partition: Option<i32>,

    /// Where to start in each partition that has no committed offset: earliest, latest, an offset,
    /// -N for N before the end, an age such as 15m, or a time such as 2026-01-31T12:00:00Z.
    #[arg(
        short = 'o',
        long,
        alias = "offset",
        value_name = "POSITION",
        default_value = "earliest"
    )]
    #[arg(allow_negative_numbers = true, value_parser = values::position)]
    from: OffsetSpec,

    /// Exit at the end of the topic, as it was when the command started.
    #[arg(short = 'e', long)]
    until_end: bool,

    /// Exit after this many records.
    #[arg(short = 'n', long, alias = "max-messages", value_name = "N")]
    count: Option<u64>,

    /// Print each key, and this text, before its value. --json prints all fields.
    #[arg(short = 'K', long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,

    /// Decode Avro, Protobuf and JSON Schema records with the registry at this URL. Without it,
    /// they are shown as their schema id and readable text. A URL with a password must be passed in
    /// the environment instead.
    #[arg(long, value_name = "URL", conflicts_with = "raw")]
    schema_registry: Option<String>,

    /// Print keys and values unchanged, even if they have a schema id or control characters.
    #[arg(long)]
    raw: bool,

    /// Whether to skip the records of aborted transactions, and to wait for open ones.
    #[arg(long, value_name = "LEVEL", default_value = "read_committed")]
    isolation_level: IsolationLevel,
}

/// A position that could not be committed because the group had removed this member.
struct UncommittedPosition {
    position: i64,
    /// The group's committed offset at that time. Reading resumes at `position` only if no other
    /// member has committed another offset since.
    committed: Option<i64>,
}

/// The state of a running command.
struct Session<'a> {
    args: &'a ConsumeArgs,
    client: &'a Client,
    topic: &'a Topic,
    output: &'a mut Output,
    format: RecordFormat,
    out: BufWriter<StdoutLock<'static>>,
    membership: Option<Membership>,
    consumer: Consumer,
    /// Where each partition starts if it has no committed offset.
    starts: Offsets,
    /// Where each partition ends, with `--until-end`.
    ends: Option<Offsets>,
    /// The offset after the last record that was printed, for each partition that is being read.
    positions: Offsets,
    /// The group's committed offsets, as far as they are known.
    committed: Offsets,
    uncommitted: BTreeMap<TopicPartition, UncommittedPosition>,
    /// The number of records still to print.
    remaining: u64,
}

impl ConsumeArgs {
    pub(super) async fn run(self, client: &Client, output: &mut Output) -> Result {
        let format = self.record_format()?;
        let topic = client.describe_topic(&self.topic).await?;
        let partitions = topic.select_partitions(self.partition)?;
        let end = match self.isolation_level {
            IsolationLevel::ReadCommitted => OffsetSpec::Stable,
            IsolationLevel::ReadUncommitted => OffsetSpec::Latest,
        };
        let resolve = async |spec| require_all(client.resolve_offsets(&partitions, spec).await);
        let mut session = Session {
            args: &self,
            client,
            topic: &topic,
            output,
            format,
            out: BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout().lock()),
            membership: self.group.as_ref().map(|group| Membership::new(client, group, &topic)),
            consumer: Consumer::new(client, &topic, Offsets::new(), self.isolation_level),
            starts: resolve(if self.from == OffsetSpec::Latest { end } else { self.from }).await?,
            ends: if self.until_end { Some(resolve(end).await?) } else { None },
            positions: Offsets::new(),
            committed: Offsets::new(),
            uncommitted: BTreeMap::new(),
            remaining: self.count.unwrap_or(u64::MAX),
        };
        if self.group.is_none() {
            return session.consume().await;
        }
        let interrupted = watch_signals(client.timeout())?;
        let result = tokio::select! {
            result = session.consume() => result,
            _ = interrupted => Ok(()),
        };
        result.and(session.leave_group().await)
    }

    fn record_format(&self) -> Result<RecordFormat> {
        if self.schema_registry.as_ref().is_some_and(|url| url.contains('@')) {
            let advice = "other users can read a command line; set STRAUM_SCHEMA_REGISTRY to a URL \
                with a password";
            return Err(AdminError::Usage(advice.into()));
        }
        let url = self.schema_registry.clone().or_else(|| variable("SCHEMA_REGISTRY"));
        let registry = url.map(|url| url.parse()).transpose();
        Ok(RecordFormat {
            key_separator: self.key_separator.clone(),
            is_raw: self.raw,
            is_terminal: io::stdout().is_terminal(),
            registry: registry
                .map_err(|error| AdminError::Usage(format!("--schema-registry: {error}")))?,
        })
    }
}

/// Returns a receiver for the first SIGINT or SIGTERM. The process exits at the second, or after
/// `grace`, because the main thread may be blocked on stdout.
fn watch_signals(grace: Duration) -> Result<oneshot::Receiver<()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (sender, receiver) = oneshot::channel();
    tokio::spawn(async move {
        select(pin!(interrupt.recv()), pin!(terminate.recv())).await;
        sender.send(()).ok();
        timeout(grace, select(pin!(interrupt.recv()), pin!(terminate.recv()))).await.ok();
        writeln!(io::stderr(), "error: interrupted before the last offset commit").ok();
        process::exit(EXIT_FAILED.into());
    });
    Ok(receiver)
}

impl Session<'_> {
    /// Prints records until the work is done. Outages are waited out, except that `--until-end`
    /// gives up after the timeout without progress.
    async fn consume(&mut self) -> Result {
        let mut refresh_at = Instant::now();
        let mut progressed_at = Instant::now();
        while self.remaining > 0 {
            let step = if Instant::now() >= refresh_at {
                self.refresh_assignment().await.map(|next| refresh_at = next)
            } else if self.has_reached_end() {
                break;
            } else {
                match timeout_at(refresh_at, self.consumer.poll()).await {
                    Ok(Ok(fetched)) if fetched.is_empty() => Ok(()),
                    Ok(Ok(fetched)) => {
                        self.print(&fetched, refresh_at).map(|()| progressed_at = Instant::now())
                    }
                    Ok(Err(error)) => Err(error.into()),
                    Err(_) => Ok(()),
                }
            };

            let may_wait = !self.args.until_end || progressed_at.elapsed() < self.client.timeout();
            if let Some(membership) = self.membership.as_ref().filter(|_| !may_wait) {
                let group = membership.group();
                self.output.warn(&format!(
                    "waiting for other members to reach the end; see `straum group describe \
                     {group}`"
                ));
            }
            match step {
                Err(error) if error.has_code(ResponseError::OffsetOutOfRange) => {
                    self.skip_deleted().await?;
                }
                Err(AdminError::Client(error)) if self.client.is_transient(&error) && may_wait => {
                    self.output.warn(&format!("{error}. Retrying"));
                }
                step => step?,
            }
        }
        Ok(())
    }

    /// Returns the next offset to read in a partition: after the last record that was printed, or
    /// else the committed offset, or else the start.
    fn position(&self, partition: &TopicPartition) -> Option<i64> {
        let sources = [&self.positions, &self.committed, &self.starts];
        sources.into_iter().find_map(|offsets| offsets.get(partition)).copied()
    }

    /// Returns whether this consumer, or its group, has read everything before the end offsets.
    fn has_reached_end(&self) -> bool {
        let Some(ends) = &self.ends else { return false };
        ends.iter().all(|(partition, end)| self.position(partition) >= Some(*end))
    }

    /// Finds out which partitions to read, and returns when to do so again.
    async fn refresh_assignment(&mut self) -> Result<Instant> {
        if !self.commit().await? {
            self.output.warn(&REMOVED_WARNING);
            for (partition, position) in &self.positions {
                let committed = self.committed.get(partition).copied();
                self.uncommitted.insert(
                    partition.clone(),
                    UncommittedPosition { position: *position, committed },
                );
            }
        }
        let Some(membership) = &mut self.membership else {
            let topic = self.client.refresh_topic(self.topic).await?;
            self.assign(&topic.select_partitions(self.args.partition)?).await?;
            return Ok(Instant::now() + METADATA_INTERVAL);
        };
        membership.heartbeat().await?;
        let assignment = membership.assignment();
        let next_at = membership.next_heartbeat_at();
        if assignment.is_empty() {
            self.client.refresh_topic(self.topic).await?; // It may have been deleted.
        }
        if self.ends.is_some() || !assignment.iter().eq(self.positions.keys()) {
            self.committed = self.client.committed_offsets(membership.group()).await?;
        }
        self.assign(&assignment).await?;
        Ok(next_at)
    }

    /// Reads exactly these partitions from now on.
    async fn assign(&mut self, partitions: &[TopicPartition]) -> Result {
        if partitions.iter().eq(self.positions.keys()) {
            return Ok(());
        }
        let added = partitions.iter().filter(|partition| !self.starts.contains_key(partition));
        let added: Vec<_> = added.cloned().collect();
        let starts = self.client.resolve_offsets(&added, OffsetSpec::Earliest).await;
        self.starts.extend(require_all(starts)?);
        for partition in partitions {
            if let Some(UncommittedPosition { position, committed }) =
                self.uncommitted.remove(partition)
                && committed.as_ref() == self.committed.get(partition)
            {
                self.positions.entry(partition.clone()).or_insert(position);
            }
        }
        self.positions = partitions
            .iter()
            .filter_map(|partition| Some((partition.clone(), self.position(partition)?)))
            .collect();
        self.restart_consumer();
        Ok(())
    }

    fn restart_consumer(&mut self) {
        self.consumer = Consumer::new(
            self.client,
            self.topic,
            self.positions.clone(),
            self.args.isolation_level,
        );
    }

    /// Moves positions that are outside their logs, usually because of retention, to the nearest
    /// end.
    async fn skip_deleted(&mut self) -> Result {
        let partitions: Vec<_> = self.positions.keys().cloned().collect();
        let logs = require_all(self.client.log_ranges(&partitions).await)?;
        for ((partition, position), log) in self.positions.iter_mut().zip(logs.into_values()) {
            let valid = (*position).clamp(log.start, log.end);
            if valid != *position {
                self.output
                    .warn(&format!("{partition} has no offset {position}; continuing at {valid}"));
                *position = valid;
            }
        }
        self.restart_consumer();
        Ok(())
    }

    /// Prints fetched records. A member stops when its heartbeat is due, and fetches the rest
    /// again.
    fn print(&mut self, fetched: &[Fetched], heartbeat_at: Instant) -> Result {
        let mut is_overdue = false;
        for data in fetched {
            let end = match &self.ends {
                Some(ends) => ends.get(&data.partition).copied().unwrap_or(0),
                None => i64::MAX,
            };
            let mut written = Ok(());
            let next_offset = data.visit_records(MAX_DECOMPRESSED_BYTES, |record| {
                is_overdue = self.membership.is_some() && Instant::now() >= heartbeat_at;
                if is_overdue || self.remaining == 0 || record.offset >= end {
                    return ControlFlow::Break(());
                }
                self.remaining -= 1;
                written = self.format.write(&mut self.out, self.output, &data.partition, record);
                if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            written.and_then(|()| self.out.flush())?;
            // Once a partition has reached its end, the consumer fetches ahead of what was printed.
            // Such a fetch does not start at the position, and must not move the position.
            let position = self.positions.entry(data.partition.clone()).or_default();
            if *position == data.fetch_offset {
                *position = next_offset?;
            }
        }
        if is_overdue {
            self.restart_consumer();
        }
        Ok(())
    }

    /// Commits the positions that have changed. Returns `false` if the member's epoch is outdated.
    async fn commit(&mut self) -> Result<bool> {
        let mut changed = self.positions.clone();
        changed.retain(|partition, offset| self.committed.get(partition) != Some(offset));
        let Some(membership) = self.membership.as_ref().filter(|_| !changed.is_empty()) else {
            return Ok(true);
        };
        // A commit identifies the topic only by name, so check that it has not been recreated.
        self.client.refresh_topic(self.topic).await?;
        let is_committed = membership.commit(&changed).await?;
        if is_committed {
            self.committed.extend(changed);
        }
        Ok(is_committed)
    }

    async fn leave_group(&mut self) -> Result {
        let committed = self.commit().await;
        if let Some(membership) = self.membership.take() {
            membership.leave().await?;
        }
        if committed? {
            return Ok(());
        }
        let reason =
            "the group has removed this member, so the last records will be delivered again";
        Err(AdminError::Failed(reason.into()))
    }
}
