//! Runs large consumer groups whose members heartbeat and commit offsets like the Java consumer.
//! Measures how often members lose their sessions and how long groups wait for their coordinator.

mod connection;
mod member;
mod stats;

use std::cell::RefCell;
use std::io::{self, Write as _};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use kafka_protocol::messages::MetadataRequest;
use serde_json::{Map, Value};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, timeout};

use super::{BenchmarkTarget, to_json_object};
use member::Member;
use stats::{GroupStats, MemberIndex};

const METADATA_VERSION: i16 = 8;

/// The topic that all groups subscribe to. Each member is assigned one partition.
const TOPIC: &str = "straum-load-groups";

/// The delay between starting members, for a rate of 1,000 per second.
const MEMBER_START_INTERVAL: Duration = Duration::from_millis(1);

/// The interval at which the run checks whether all members have joined.
const JOIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The time limits for all members to join and to leave.
const JOIN_ALL_TIMEOUT: Duration = Duration::from_mins(5);
const LEAVE_ALL_TIMEOUT: Duration = Duration::from_secs(15);

const AFTER_HELP: &str = "\
Each member has its own connection to its coordinator and its own partition of
the topic straum-load-groups. It sends a heartbeat every 3 s and commits an
offset every 5 s. Measurement starts once all members have joined, which is
reported on stderr.
  join_s            seconds until all members had joined
  sessions_lost     members that the coordinator no longer recognized
  rebalances        new generations. Membership is stable, so this should be 0
  longest_pause_s   longest time that a group went without a successful
                    heartbeat or offset commit
  paused_groups     groups that were paused for more than 5 s
  p50_us ... max_us offset commit latency in microseconds
  group_percent     percentage of groups that each broker coordinates at the end
  errors            error counts by name. NotCoordinator and Disconnected are
                    expected when a broker joins or leaves the cluster

Each member needs a file descriptor. For 10,000 members, run ulimit -n 20000.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct GroupsCommand {
    /// Address of a broker, used to discover the others.
    #[arg(long, value_name = "HOST:PORT")]
    bootstrap: String,
    /// Number of consumer groups.
    #[arg(
        long,
        value_name = "N",
        default_value = "10",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    groups: u32,
    /// Total number of members across all groups.
    #[arg(
        long,
        value_name = "N",
        default_value = "100",
        value_parser = clap::value_parser!(u32).range(1..=100_000)
    )]
    members: u32,
    /// Duration of the measurement, starting once all members have joined.
    #[arg(long, value_name = "S", default_value = "60")]
    seconds: u32,
}

impl GroupsCommand {
    pub(super) fn run(&self) -> Result<Map<String, Value>> {
        ensure!(self.groups <= self.members, "--members must be at least --groups");
        let target = BenchmarkTarget {
            bootstrap: self.bootstrap.clone(),
            tls: false,
            pid: None,
            topic: TOPIC.into(),
            partitions: i32::try_from(self.members.div_ceil(self.groups))?,
        };
        target.create_topic()?;

        let metadata =
            target.connect()?.send_and_receive(&MetadataRequest::default(), METADATA_VERSION)?;
        let brokers = metadata
            .brokers
            .iter()
            .map(|broker| format!("{}:{}", broker.host.as_str(), broker.port));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        LocalSet::new().block_on(&runtime, self.measure(brokers.collect()))
    }

    async fn measure(&self, brokers: Vec<String>) -> Result<Map<String, Value>> {
        let started = Instant::now();
        let brokers = Rc::new(brokers);
        // If the members do not divide evenly, the first groups get one more member each.
        let size =
            |group| self.members / self.groups + u32::from(group < self.members % self.groups);
        let sizes: Vec<_> = (0..self.groups).map(|group| size(group) as usize).collect();
        let stats = Rc::new(RefCell::new(GroupStats::new(&sizes)));

        let mut members = JoinSet::new();
        for (group, size) in sizes.into_iter().enumerate() {
            for number in 0..size {
                let member = Member::new(&stats, &brokers, MemberIndex { group, member: number });
                members.spawn_local(member.run());
                sleep(MEMBER_START_INTERVAL).await;
            }
        }

        while !stats.borrow().all_groups_joined() {
            ensure!(
                started.elapsed() < JOIN_ALL_TIMEOUT,
                "timed out waiting for members to join; errors: {}",
                stats.borrow().format_errors()
            );
            sleep(JOIN_CHECK_INTERVAL).await;
        }
        let join = ("join_s", started.elapsed().as_secs_f64());
        let errors = stats.borrow().format_errors();
        writeln!(io::stderr(), "{} members have joined; errors: {errors}", self.members).ok();

        stats.borrow_mut().start_measurement();
        sleep(Duration::from_secs(self.seconds.into())).await;
        let mut metrics = to_json_object(vec![join]);
        metrics.append(&mut stats.borrow_mut().finish_measurement());

        timeout(LEAVE_ALL_TIMEOUT, members.join_all()).await.ok();
        Ok(metrics)
    }
}
