//! The state of a broker, which one thread owns: the journal, the topics and groups in it, and the fetches that wait for
//! records. Never touches a socket.

pub mod cluster;
pub mod compaction;
mod coordinators;
pub mod delayed_fetches;
mod features;
mod long_values;
pub mod offsets;
mod partitions;
pub mod retention;
pub mod shared_thread;
pub mod thread;
pub mod transactions;
pub mod users;

use std::collections::HashSet;
use std::path::PathBuf;

use kafka_protocol::error::ResponseError;
use straum::shared::AppliedChanges;
use straum::{Command, Flush, JournalFailure, Now, Refused};
use tokio::sync::watch;
use uuid::Uuid;

use crate::broker::cluster::Cluster;
use crate::broker::coordinators::{OwnShards, restore};
use crate::broker::delayed_fetches::DelayedFetches;
use crate::groups::Groups;
use crate::groups::stored::RegisterChanges;
use crate::journal::{Journal, handshake};
use crate::metadata::clients::Client;
use crate::metadata::configs::{BrokerConfigs, Configs, Given};
use crate::metadata::nodes::Node;
use crate::metadata::registers::{CLUSTER_ID, CommandSink, USER_PREFIX, USERS_SECRET};
use crate::metadata::shards::Shard;
use crate::metadata::topics::{KAFKAS_OWN, Topic, Topics, is_valid_name};

/// The state of a broker.
#[derive(Debug)]
pub struct Broker {
    /// Logs, committed offsets and registers: all that is durable.
    pub journal: Journal,
    /// The brokers that share the journal; `None` if it is not shared.
    pub cluster: Option<Cluster>,
    /// The consumer groups and transactional ids that this broker coordinates.
    shards: OwnShards,
    /// The topics in the journal.
    pub topics: Topics,
    /// The consumer groups, if this broker coordinates them.
    pub groups: Groups,
    /// The fetches that wait for records.
    pub delayed_fetches: DelayedFetches,
    /// The folder of the journal; empty if it has none.
    pub data_dir: PathBuf,
    /// The id of the cluster.
    pub cluster_id: String,
    /// Tells connections that users may have been removed.
    pub users_changed: watch::Sender<()>,
    /// The time at the start, and what has passed since. So nothing gets old because a clock was set.
    pub now: Now,
    /// The time on the machine's clock, in milliseconds since 1970. It may be set, forth and back.
    pub clock_ms: u64,
}

impl Broker {
    /// Reads topics and groups from a journal, which gets a cluster id if it has none. `configs` are those with which the broker is
    /// started.
    ///
    /// # Errors
    /// A sentence that says which register cannot be read.
    pub fn new(
        journal: impl Into<Journal>,
        data_dir: PathBuf,
        configs: Given,
        now: Now,
    ) -> Result<Self, String> {
        let journal = journal.into();
        let mut topics = Topics::of(&journal)?;
        let shared = topics.broker_configs().shared.clone();
        topics.set_broker_configs(BrokerConfigs { shared, at_start: configs });
        let mut groups = Groups::new(Uuid::new_v4());
        let shards = if journal.is_shared() { OwnShards::default() } else { OwnShards::all(now) };
        restore(&mut groups, &journal, &shards.all_own(), now)?;
        let cluster_id =
            stored_cluster_id(&journal).unwrap_or_else(|| Uuid::new_v4().simple().to_string());
        let mut broker = Self {
            journal,
            cluster: None,
            shards,
            topics,
            groups,
            delayed_fetches: DelayedFetches::default(),
            data_dir,
            cluster_id,
            users_changed: watch::Sender::new(()),
            now,
            clock_ms: now.time_ms,
        };
        if !broker.journal.is_shared() {
            broker.store_identity().map_err(|refused| refused.to_string())?;
        }
        Ok(broker)
    }

    /// Writes the cluster's id and the secret for unknown users into the journal, unless that has them.
    fn store_identity(&mut self) -> Result<(), Refused> {
        let secret = handshake::random();
        for (name, value) in [(CLUSTER_ID, self.cluster_id.as_bytes()), (USERS_SECRET, &secret)] {
            if self.journal.register(name).is_none() {
                let value = Some(value);
                self.journal.change(&[Command::Set { name, value, if_version: Some(0) }])?;
            }
        }
        Ok(())
    }

    /// Sets the users who may do everything at this broker, as `User:admin`, and whether rules count from now on, at all brokers and
    /// for good.
    ///
    /// # Errors
    /// [`Refused`]: the journal has no room.
    pub fn set_acls(&mut self, super_users: HashSet<String>, are_on: bool) -> Result<(), Refused> {
        self.topics.change_acls().set_options(super_users, are_on);
        if self.journal.is_shared() { Ok(()) } else { self.turn_on_acls() }
    }

    /// Writes into the journal that rules count, if that is wanted and not there yet.
    fn turn_on_acls(&mut self) -> Result<(), Refused> {
        let turn_on = self.topics.acls().turning_on(&self.journal);
        turn_on.map_or(Ok(()), |turn_on| self.journal.change(&[turn_on]))
    }

    /// Lets time pass until `now`. Group members whose session has ended by then are removed.
    pub fn set_time(&mut self, now: Now) {
        self.clock_ms = now.time_ms;
        let passed_ms = now.elapsed_ms.saturating_sub(self.now.elapsed_ms);
        self.now = Now { time_ms: self.now.time_ms + passed_ms, ..now };
        self.journal.set_time(self.now);
        self.groups.tick(&self.topics, self.now);
    }

    /// Begins to make all changes so far durable. The returned [`Flush`] waits for the disk, and may do so on another thread.
    ///
    /// # Errors
    /// [`JournalFailure`]: no change since the last sync may be acknowledged, and the process must end.
    pub fn begin_sync(&mut self) -> Result<Option<Flush>, JournalFailure> {
        self.store_groups(usize::MAX);
        self.journal.begin_sync()
    }

    /// Finishes the oldest sync that was begun, and wakes the fetches that waited for its records.
    ///
    /// # Errors
    /// As for [`begin_sync`](Self::begin_sync).
    pub fn finish_sync(&mut self) -> Result<(), JournalFailure> {
        let grown = self.journal.finish_sync(self.now)?;
        self.delayed_fetches.wake(grown.into_iter().flatten());
        Ok(())
    }

    /// Writes changes of groups into the journal, from which a restart reads them, until they have so many bytes. If the disk is full, the
    /// next call tries again.
    pub fn store_groups(&mut self, most_bytes: usize) {
        let (mut left, mut bytes) = (RegisterChanges::new(), 0);
        for (name, value) in self.groups.take_unsaved() {
            if bytes >= most_bytes {
                left.insert(name, value);
                continue;
            }
            bytes += value.as_ref().map_or(0, Vec::len);
            match long_values::put(&mut self.journal, &name, value.as_deref()) {
                Ok(()) => {}
                Err(Refused::Full(_)) => _ = left.insert(name, value),
                Err(refused) => {
                    let name = &name[..name.floor_char_boundary(100)];
                    tracing::warn!("a restart will not know of {name}: {refused}");
                }
            }
        }
        self.groups.retry_later(left);
    }

    /// Follows the changes that a shared journal has applied.
    pub fn follow(&mut self, changes: &AppliedChanges) {
        let moved = changes.registers.iter().filter_map(|register| Shard::of_register(register));
        let moved: Vec<_> = moved.collect();
        if !moved.is_empty() {
            self.store_groups(usize::MAX); // In vain, if another broker has these groups now.
        }
        if let Some(journal) = self.journal.shared() {
            journal.follow(changes);
        }
        for register in &changes.registers {
            if let Err(reason) = self.topics.learn(register, &self.journal) {
                tracing::error!("{reason}");
            }
            if let Some(cluster) = &mut self.cluster {
                cluster.follow(register, &self.journal, self.now);
            }
            match &**register {
                CLUSTER_ID => {
                    self.cluster_id = stored_cluster_id(&self.journal).unwrap_or_default();
                }
                name if name.starts_with(USER_PREFIX) => self.users_changed.send_replace(()),
                _ => {}
            }
        }
        if !moved.is_empty() {
            self.follow_shards(&moved);
        }
        // It is not known by how much a log grew, so its fetches look again.
        self.delayed_fetches.wake(changes.logs.iter().map(|log| (&**log, u64::MAX)));
    }

    /// Opens connections to brokers that are new, and closes those to brokers that are gone. A broker that leaves does not introduce
    /// itself again.
    pub fn update_links(&mut self) {
        let Self { cluster, journal, now, .. } = self;
        if let (Some(cluster), Some(journal)) = (cluster, journal.shared())
            && !cluster.is_leaving()
        {
            journal.update_links(cluster.own_id, &cluster.encoded_address(), &cluster.peers(*now));
        }
    }

    /// Takes the address that another broker sends, perhaps before the journal has it.
    ///
    /// # Errors
    /// The address is no JSON of an [`Address`](crate::metadata::nodes::Address).
    pub fn introduce(&mut self, id: i32, address: &[u8]) -> serde_json::Result<()> {
        if let Some(cluster) = &mut self.cluster {
            cluster.introduce(id, serde_json::from_slice(address)?, self.now);
        }
        self.update_links();
        Ok(())
    }

    /// Removes this broker from the journal's list. Returns true once the journal has that, and false if the call must be repeated.
    pub fn leave(&mut self) -> bool {
        let Some(cluster) = &mut self.cluster else { return true };
        let was_leaving = cluster.is_leaving();
        let has_left = cluster.leave(&mut self.journal);
        if !was_leaving {
            self.give_all_shards();
        }
        has_left
    }

    /// Restarts the session timeouts of all brokers, after a time in which this one may not have heard their heartbeats.
    fn reset_timeouts(&mut self, now: Now) {
        if let Some(cluster) = &mut self.cluster {
            cluster.reset_timeouts(now);
        }
    }

    /// Whether this broker has not reached the shared store for so long that others may know much more.
    pub fn is_cut_off(&mut self) -> bool {
        self.journal.shared().is_some_and(|journal| journal.is_cut_off())
    }

    /// Whether this broker leads a partition. Only the leader reports its size, so that tools can add up what all brokers report.
    pub fn leads(&self, topic: &Topic, partition: i32) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| cluster.leads(topic.id, partition, self.now))
    }

    /// Drops changes of groups that did not take effect, and reads groups from the journal again.
    pub fn roll_back_groups(&mut self) {
        if let Some(journal) = self.journal.shared() {
            journal.forget_changes_of_groups();
        }
        self.reload_groups();
    }

    /// Drops all other changes that did not take effect, and reads topics from the journal again.
    pub fn roll_back_others(&mut self) {
        if let Some(journal) = self.journal.shared() {
            journal.forget_other_changes();
        }
        if let Some(cluster) = &mut self.cluster {
            cluster.repeat_heartbeat();
        }
        if let Err(reason) = self.topics.reload(&self.journal) {
            tracing::error!("{reason}");
        }
    }

    /// This broker's id among those that share its journal.
    pub fn id(&self) -> i32 {
        self.cluster.as_ref().map_or(Node::ONLY_ID, |cluster| cluster.own_id)
    }

    /// The id by which clients know this broker.
    pub fn node_id(&self) -> i32 {
        self.cluster.as_ref().map_or(Node::ONLY_ID, Cluster::node_id)
    }

    /// The brokers that a client can go to, this one first. They are at the addresses for the client's listener.
    pub fn nodes(&self, client: &Client) -> Vec<Node> {
        match &self.cluster {
            Some(cluster) => cluster.live(self.now, client.listener),
            None => vec![client.broker.clone()],
        }
    }

    /// Creates a topic.
    ///
    /// # Errors
    /// The error for the client; nothing was created.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: u32,
        configs: Configs,
    ) -> Result<&Topic, ResponseError> {
        if !is_valid_name(name) {
            return Err(ResponseError::InvalidTopicException);
        }
        if self.topics.get(name).is_some() {
            return Err(ResponseError::TopicAlreadyExists);
        }
        if !self.topics.have_room_for(partitions) {
            return Err(ResponseError::PolicyViolation);
        }
        let topic = Topic::new(name, Uuid::new_v4(), partitions, configs);
        self.drop_leftovers(&topic.logs)?;
        let put = self.topics.put(&mut self.journal, name, topic);
        put.map_err(|refused| error_code(&refused))?;
        self.topics.get(name).ok_or(ResponseError::UnknownTopicOrPartition)
    }

    /// Empties the logs of new partitions. In a shared journal, another broker may have appended to a topic of the same name while
    /// that was being deleted.
    ///
    /// # Errors
    /// The error for the client; nothing has changed.
    pub fn drop_leftovers(&mut self, logs: &[Box<str>]) -> Result<(), ResponseError> {
        if !self.journal.is_shared() {
            return Ok(());
        }
        let drops: Vec<_> = logs.iter().map(|log| Command::Drop { log }).collect();
        self.journal.change(&drops).map_err(|refused| error_code(&refused))
    }

    /// Whether a topic is created when a client asks for it: if the configurations allow that, and it is none of Kafka's own.
    pub fn creates_on_demand(&self, name: &str) -> bool {
        self.topics.broker_configs().creates_topics() && !KAFKAS_OWN.contains(&name)
    }

    /// Removes a topic with all its records. Returns its id.
    ///
    /// # Errors
    /// The error for the client; nothing was removed.
    pub fn delete_topic(&mut self, name: &str) -> Result<Uuid, ResponseError> {
        let topic = self.topics.get(name).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let (id, logs) = (topic.id, topic.logs.clone());
        let removed = self.topics.remove(&mut self.journal, name);
        removed.map_err(|refused| error_code(&refused))?;
        for log in &logs {
            self.delayed_fetches.log_removed(log);
        }
        Ok(id)
    }

    /// A new id for an idempotent producer, drawn from 2⁶².
    pub fn new_producer_id(&mut self) -> i64 {
        let (_, random) = Uuid::new_v4().as_u64_pair();
        (random & (u64::MAX >> 2)).cast_signed() // Without the two bits that are fixed in a UUID.
    }
}

fn stored_cluster_id(journal: &Journal) -> Option<String> {
    let (_, id) = journal.register(CLUSTER_ID)?;
    String::from_utf8(id.into()).ok()
}

/// The error for a client whose command the engine refuses.
pub fn error_code(refused: &Refused) -> ResponseError {
    match refused {
        Refused::TooLarge { .. } => ResponseError::MessageTooLarge,
        Refused::Malformed(_) => ResponseError::InvalidRequest,
        // The disk is full, which may pass; or it failed, and the broker ends before it answers.
        _ => ResponseError::KafkaStorageError,
    }
}
