//! The metadata image: an immutable snapshot of the cluster's metadata, as in Kafka (KIP-631).
//!
//! It is derived from applied journal entries and never from a proposal, so there is nothing to
//! roll back. Broker liveness is not part of it. Cloning is cheap, and an update copies only what
//! changes.

use std::sync::{Arc, OnceLock};

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use straum_engine::{Command, Engine, RegisterVersion, WriteBatch, split_partition_log};
use straum_protocol::names::MAX_TOPIC_NAME_BYTES;
use uuid::Uuid;

use crate::metadata::acls::{AclOptions, Acls};
use crate::metadata::client_quotas::ClientQuotas;
use crate::metadata::cluster_version::ClusterVersion;
use crate::metadata::configs::{BrokerConfigs, ConfigMap};
use crate::metadata::credentials::ScramUsers;
use crate::metadata::group_configs::{GroupConfigs, GroupSettings};
use crate::metadata::leader_epoch::LeaderEpoch;
use crate::metadata::registers::{
    ACL_PREFIX, ACLS_ENFORCED, BROKER_CONFIGS, CLUSTER_ID, CLUSTER_VERSION, FAKE_CREDENTIAL_SECRET,
    GROUP_CONFIGS_PREFIX, LEADER_EPOCH, QUOTA_PREFIX, QUOTAS_VERSION, REVOCATIONS,
    STATIC_BROKER_CONFIGS, TOPIC_PREFIX, USER_PREFIX, UnreadableRegister,
};
use crate::metadata::shards::{SHARD_COUNT, Shard, ShardOwner};
use crate::metadata::topics::{self, INTERNAL_TOPICS, MAX_TOTAL_PARTITIONS, Topic};

/// The memory of a partition in the image and in the cleaner, in bytes.
const PARTITION_BYTES: u64 = 96;

/// The memory of a topic without its name, partitions and overrides, in bytes.
const TOPIC_BYTES: usize = 640;

/// The memory of a topic's map of overrides without their text, in bytes.
const TOPIC_OVERRIDES_BYTES: usize = 640;

/// The size of the quotes, the colon and the comma of an override in JSON, in bytes.
const OVERRIDE_SYNTAX_BYTES: usize = r#""":"","#.len();

/// The memory of a partition's manual assignment without its broker ids, in bytes.
const ASSIGNMENT_BYTES: usize = 64;

/// The memory of an ACL binding, a credential or a quota without its text, in bytes.
const ENTRY_BYTES: u64 = 512;

/// The memory of a group's map of overrides and its parsed settings without their text, in bytes.
const GROUP_OVERRIDES_BYTES: u64 = 896;

/// Estimates the memory of a topic in the image, in bytes. `configs_len` is the size of its
/// overrides in JSON.
fn topic_bytes(name_len: usize, partitions: u32, configs_len: usize) -> u64 {
    let has_overrides = configs_len > "{}".len();
    let configs_bytes = if has_overrides { TOPIC_OVERRIDES_BYTES + 2 * configs_len } else { 0 };
    (TOPIC_BYTES + name_len + configs_bytes) as u64 + u64::from(partitions) * PARTITION_BYTES
}

/// Like [`topic_bytes`], for a decoded topic. It includes the topic's manual assignments.
fn decoded_topic_bytes(topic: &Topic) -> u64 {
    let overrides = topic.configs.overrides().iter();
    let configs_len =
        overrides.map(|(name, value)| name.len() + value.len() + OVERRIDE_SYNTAX_BYTES).sum();
    let assignments = topic.replicas.assignments.values();
    let assignment_bytes: usize =
        assignments.map(|ids| ASSIGNMENT_BYTES + ids.len() * size_of::<i32>()).sum();
    topic_bytes(topic.name.len(), topic.partition_count(), configs_len) + assignment_bytes as u64
}

/// Estimates the memory of an ACL binding, a credential or a quota in the image, in bytes.
fn entry_bytes(register: &str) -> u64 {
    ENTRY_BYTES + 3 * register.len() as u64
}

/// Estimates the memory of a group's overrides in the image, in bytes. `json_len` is their size in
/// JSON.
fn group_overrides_bytes(register: &str, json_len: usize) -> u64 {
    entry_bytes(register) + GROUP_OVERRIDES_BYTES + 4 * json_len as u64
}

/// The stored overrides of a group.
#[derive(Clone, Debug)]
struct GroupOverrides {
    configs: ConfigMap,
    /// Parsed on first use, so that a change of the broker configs need not parse all groups'.
    settings: OnceLock<GroupSettings>,
    version: RegisterVersion,
    memory_bytes: u64,
}

impl GroupOverrides {
    fn decode(register: &str, version: RegisterVersion, value: &[u8]) -> serde_json::Result<Self> {
        Ok(Self {
            configs: serde_json::from_slice(value)?,
            settings: OnceLock::new(),
            version,
            memory_bytes: group_overrides_bytes(register, value.len()),
        })
    }
}

/// The cluster's metadata as of one position in the journal.
#[derive(Clone, Debug)]
pub struct MetadataImage {
    cluster_id: Option<Arc<str>>,
    cluster_version: ClusterVersion,
    leader_epoch: Arc<LeaderEpoch>,
    topics_by_name: RedBlackTreeMapSync<Arc<str>, Arc<Topic>>,
    topics_by_id: HashTrieMapSync<Uuid, Arc<Topic>>,
    total_partitions: u32,
    topics_version: u64,
    memory_bytes: u64,
    broker_configs: Arc<BrokerConfigs>,
    dynamic_configs_version: RegisterVersion,
    static_configs_version: RegisterVersion,
    group_overrides: RedBlackTreeMapSync<Arc<str>, GroupOverrides>,
    default_group_settings: GroupSettings,
    acls: Acls,
    permissions_version: u64,
    users: ScramUsers,
    revocations_version: RegisterVersion,
    client_quotas: ClientQuotas,
    shards: Arc<[ShardOwner; SHARD_COUNT]>,
}

impl MetadataImage {
    /// Builds the image of an engine's state. `acl_options` come from the broker's command line,
    /// and are the same in every image of one process.
    ///
    /// # Errors
    /// Fails if a register is unreadable.
    pub fn load(engine: &Engine, acl_options: AclOptions) -> Result<Arc<Self>, UnreadableRegister> {
        let mut image = Arc::new(Self {
            cluster_id: None,
            cluster_version: ClusterVersion::default(),
            leader_epoch: Arc::default(),
            topics_by_name: RedBlackTreeMapSync::default(),
            topics_by_id: HashTrieMapSync::default(),
            total_partitions: 0,
            topics_version: 0,
            memory_bytes: 0,
            broker_configs: Arc::default(),
            dynamic_configs_version: 0,
            static_configs_version: 0,
            group_overrides: RedBlackTreeMapSync::default(),
            default_group_settings: GroupConfigs::new(None, &BrokerConfigs::default()).settings(),
            acls: Acls::new(acl_options),
            permissions_version: 0,
            users: ScramUsers::default(),
            revocations_version: 0,
            client_quotas: ClientQuotas::default(),
            shards: Arc::new([ShardOwner::default(); SHARD_COUNT]),
        });
        for (register, ..) in engine.registers("") {
            Self::update(&mut image, engine, register)?;
        }
        Ok(image)
    }

    /// Replaces `image` with one that has the engine's current value of `register`. Other holders
    /// keep the previous image. A register that is not metadata leaves the pointer unchanged.
    ///
    /// # Errors
    /// Fails if the register is unreadable.
    pub fn update(
        image: &mut Arc<Self>,
        engine: &Engine,
        register: &str,
    ) -> Result<(), UnreadableRegister> {
        let stored = engine.register(register);
        let value = stored.map(|(_, value)| value);
        let unreadable = |error: serde_json::Error| UnreadableRegister::new(register, &error);

        if let Some(name) = register.strip_prefix(TOPIC_PREFIX) {
            let previous = image.topic(name);
            let decode = |stored| Topic::decode(name, &stored, &image.broker_configs, previous);
            let topic = engine.topic(register).map(decode).transpose().map_err(unreadable)?;
            Arc::make_mut(image).set_topic(name, topic);
        } else if register == ACLS_ENFORCED || register.starts_with(ACL_PREFIX) {
            let image = Arc::make_mut(image);
            let count = image.acls.binding_count();
            let version = stored.map(|(version, _)| version);
            image.acls.apply_register_change(register, version).map_err(unreadable)?;
            image.count_entries(register, count, image.acls.binding_count());
            image.topics_version += 1;
            image.permissions_version += 1;
        } else if register == FAKE_CREDENTIAL_SECRET || register.starts_with(USER_PREFIX) {
            let image = Arc::make_mut(image);
            let count = image.users.credential_count();
            image.users.apply_register_change(register, stored)?;
            image.count_entries(register, count, image.users.credential_count());
        } else if register == QUOTAS_VERSION || register.starts_with(QUOTA_PREFIX) {
            let quotas = &mut Arc::make_mut(image).client_quotas;
            quotas.apply_register_change(register, stored).map_err(unreadable)?;
        } else if let Some(shard) = Shard::from_owner_register(register) {
            let broker = value.map(serde_json::from_slice).transpose().map_err(unreadable)?;
            let owner = ShardOwner { broker, epoch: stored.map_or(0, |(version, _)| version) };
            Arc::make_mut(&mut Arc::make_mut(image).shards)[shard.index()] = owner;
        } else if [BROKER_CONFIGS, STATIC_BROKER_CONFIGS].contains(&register)
            && let Some((version, value)) = stored
        {
            let values = serde_json::from_slice(value).map_err(unreadable)?;
            let image = Arc::make_mut(image);
            let configs = Arc::make_mut(&mut image.broker_configs);
            if register == BROKER_CONFIGS {
                configs.dynamic_configs = values;
                image.dynamic_configs_version = version;
            } else {
                configs.static_configs = values;
                image.static_configs_version = version;
            }
            image.propagate_broker_configs();
        } else if let Some(id) = register.strip_prefix(GROUP_CONFIGS_PREFIX) {
            let decode = |(version, value)| GroupOverrides::decode(register, version, value);
            let overrides = stored.map(decode).transpose().map_err(unreadable)?;
            Arc::make_mut(image).set_group_overrides(id, overrides);
        } else if register == REVOCATIONS {
            let image = Arc::make_mut(image);
            image.revocations_version = stored.map_or(0, |(version, _)| version);
            image.permissions_version += 1;
        } else if register == CLUSTER_ID {
            Arc::make_mut(image).cluster_id = value.map(|id| String::from_utf8_lossy(id).into());
        } else if register == CLUSTER_VERSION {
            Arc::make_mut(image).cluster_version =
                ClusterVersion::load(engine)?.unwrap_or_default();
        } else if register == LEADER_EPOCH {
            let decode = |(version, value)| LeaderEpoch::decode(version, value);
            let epoch = stored.map(decode).transpose().map_err(unreadable)?;
            Arc::make_mut(image).leader_epoch = Arc::new(epoch.unwrap_or_default());
        }
        Ok(())
    }

    /// Accounts for a register whose change took a collection from `before` to `after` entries.
    fn count_entries(&mut self, register: &str, before: usize, after: usize) {
        self.memory_bytes += after.saturating_sub(before) as u64 * entry_bytes(register);
        self.memory_bytes -= before.saturating_sub(after) as u64 * entry_bytes(register);
    }

    /// Returns the cluster version.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    /// Returns the leader epoch, or `None` if the cluster version is too low to have one.
    pub(crate) fn leader_epoch(&self) -> Option<&LeaderEpoch> {
        self.cluster_version.has_leader_epochs().then_some(&self.leader_epoch)
    }

    /// Returns the estimated memory of the image, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Estimates by how many bytes a command would grow the image of `engine`.
    pub(crate) fn growth_bytes(engine: &Engine, command: &Command<'_>) -> u64 {
        match *command {
            Command::PutTopic { register, partitions, metadata, .. } => {
                let bytes = |partitions, metadata: &[u8]| {
                    topic_bytes(register.len(), partitions, metadata.len())
                };
                let old = engine.topic(register).map(|old| bytes(old.partitions, old.metadata));
                bytes(partitions, metadata).saturating_sub(old.unwrap_or(0))
            }
            Command::SetRegister { name, value: Some(value) }
                if name.starts_with(GROUP_CONFIGS_PREFIX) =>
            {
                let old =
                    engine.register(name).map(|(_, old)| group_overrides_bytes(name, old.len()));
                group_overrides_bytes(name, value.len()).saturating_sub(old.unwrap_or(0))
            }
            Command::SetRegister { name, value: Some(_) } if engine.register(name).is_none() => {
                entry_bytes(name)
            }
            _ => 0,
        }
    }

    fn set_topic(&mut self, name: &str, topic: Option<Topic>) {
        if let Some(previous) = self.topics_by_name.get(name).cloned() {
            self.total_partitions -= previous.partition_count();
            self.memory_bytes -= decoded_topic_bytes(&previous);
            self.topics_by_id.remove_mut(&previous.id);
            self.topics_by_name.remove_mut(name);
        }
        if let Some(topic) = topic.map(Arc::new) {
            assert_eq!(&*topic.name, name);
            self.total_partitions += topic.partition_count();
            self.memory_bytes += decoded_topic_bytes(&topic);
            self.topics_by_id.insert_mut(topic.id, Arc::clone(&topic));
            self.topics_by_name.insert_mut(Arc::clone(&topic.name), topic);
        }
        self.topics_version += 1;
    }

    fn set_group_overrides(&mut self, id: &str, overrides: Option<GroupOverrides>) {
        if let Some(old) = self.group_overrides.get(id) {
            self.memory_bytes -= old.memory_bytes;
        }
        self.group_overrides.remove_mut(id);
        if let Some(overrides) = overrides {
            self.memory_bytes += overrides.memory_bytes;
            self.group_overrides.insert_mut(id.into(), overrides);
        }
    }

    fn propagate_broker_configs(&mut self) {
        self.default_group_settings = GroupConfigs::new(None, &self.broker_configs).settings();
        for (id, overrides) in &self.group_overrides.clone() {
            let overrides = GroupOverrides { settings: OnceLock::new(), ..overrides.clone() };
            self.set_group_overrides(id, Some(overrides));
        }
        for topic in self.topics_by_name.clone().values() {
            let configs = topic.configs.clone().with_broker_defaults(&self.broker_configs);
            self.set_topic(&topic.name, Some(Topic { configs, ..Topic::clone(topic) }));
        }
    }

    /// Returns the cluster id. It is `None` only before the cluster is bootstrapped, when no
    /// request is served.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// Returns the topic with this name.
    pub fn topic(&self, name: &str) -> Option<&Topic> {
        if name.len() > MAX_TOPIC_NAME_BYTES {
            return None; // A request could have it hashed once for each of its partitions.
        }
        self.topics_by_name.get(name).map(|topic| &**topic)
    }

    /// Returns the topic with this id.
    pub(crate) fn topic_by_id(&self, id: Uuid) -> Option<&Topic> {
        self.topics_by_id.get(&id).map(|topic| &**topic)
    }

    /// Returns the topics in name order, starting at `name`.
    pub fn topics_from<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Topic> + use<'a> {
        self.topics_by_name.range(Arc::<str>::from(name)..).map(|(_, topic)| &**topic)
    }

    /// Returns the topic and the partition index that a log belongs to.
    pub fn partition_for_log(&self, log: &str) -> Option<(&Topic, i32)> {
        let (id, partition) = split_partition_log(log)?;
        Some((self.topic_by_id(Uuid::from_u128(id))?, partition.cast_signed()))
    }

    /// Returns a counter that increases whenever a topic or an ACL changes, after which
    /// subscriptions may match different topics. It is only comparable within one process.
    pub(crate) fn topics_version(&self) -> u64 {
        self.topics_version
    }

    /// Returns whether the cluster-wide limit allows `partitions` more partitions.
    pub(crate) fn has_capacity_for(&self, partitions: u32) -> bool {
        self.total_partitions + partitions <= MAX_TOTAL_PARTITIONS
    }

    /// Returns the number of partitions of all topics.
    pub fn total_partitions(&self) -> u32 {
        self.total_partitions
    }

    /// Returns whether a `Metadata` request may create this topic (`auto.create.topics.enable`).
    pub(crate) fn allows_auto_creation(&self, name: &str) -> bool {
        self.broker_configs.auto_creates_topics() && !INTERNAL_TOPICS.contains(&name)
    }

    /// Returns the broker configs, which are also the defaults for topic configs.
    pub fn broker_configs(&self) -> &Arc<BrokerConfigs> {
        &self.broker_configs
    }

    /// Returns the configs of a group, whether it exists or not.
    pub(crate) fn group_configs(&self, id: &str) -> GroupConfigs<'_> {
        let overrides = self.group_overrides.get(id).map(|overrides| &overrides.configs);
        GroupConfigs::new(overrides, &self.broker_configs)
    }

    /// Returns the parsed configs of a group, whether it exists or not.
    pub fn group_settings(&self, id: &str) -> GroupSettings {
        let Some(overrides) = self.group_overrides.get(id) else {
            return self.default_group_settings.clone();
        };
        overrides.settings.get_or_init(|| self.group_configs(id).settings()).clone()
    }

    /// Returns the prefix that the names of dead-letter topics must have. It may be empty.
    pub(crate) fn dead_letter_topic_prefix(&self) -> String {
        let prefix = self.broker_configs.value_by_name("errors.deadletterqueue.topic.name.prefix");
        prefix.trim().to_owned()
    }

    /// Returns the maximum number of share sessions on one broker.
    pub(crate) fn max_share_sessions(&self) -> usize {
        let limit = self.broker_configs.parse_u64("group.share.max.share.sessions");
        usize::try_from(limit).unwrap_or(usize::MAX)
    }

    /// Makes a write batch apply only if a group's overrides (or their absence) and the broker
    /// configs are unchanged since this image.
    pub(crate) fn require_group_configs(&self, batch: &mut WriteBatch, group: &str) {
        let version = self.group_overrides.get(group).map_or(0, |overrides| overrides.version);
        self.require_broker_configs(batch);
        batch.require_version(&format!("{GROUP_CONFIGS_PREFIX}{group}"), version);
    }

    /// Makes a write batch fail if an ACL or a credential has been deleted since this image. A
    /// creation that a paused broker completes late could otherwise undo that deletion.
    pub(crate) fn require_no_revocation(&self, batch: &mut WriteBatch) {
        batch.require_version(REVOCATIONS, self.revocations_version);
    }

    /// Returns the ids of the groups that override a config, in order.
    pub fn groups_with_configs(&self) -> impl Iterator<Item = &str> {
        self.group_overrides.keys().map(|id| &**id)
    }

    /// Returns a write batch that replaces a group's overrides. It applies only if they and the
    /// broker configs are unchanged since this image.
    pub(crate) fn replace_group_configs(&self, id: &str, configs: &GroupConfigs<'_>) -> WriteBatch {
        let mut batch = WriteBatch::default();
        self.require_group_configs(&mut batch, id);
        configs.push_write(&mut batch, id);
        batch
    }

    /// Returns a number that changes with the ACLs, and when a credential is deleted. It is
    /// comparable only within this process.
    pub(crate) fn permissions_version(&self) -> u64 {
        self.permissions_version
    }

    /// Records whether another broker of the cluster was started with a super user.
    pub(crate) fn set_peer_has_super_users(image: &mut Arc<Self>, has_super_users: bool) {
        if image.acls.peer_has_super_users != has_super_users {
            Arc::make_mut(image).acls.peer_has_super_users = has_super_users;
        }
    }

    /// Returns the ACLs.
    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    /// Returns the users that have SCRAM credentials.
    pub fn users(&self) -> &ScramUsers {
        &self.users
    }

    /// Returns the client quotas.
    pub fn client_quotas(&self) -> &ClientQuotas {
        &self.client_quotas
    }

    /// Returns the recorded owner of a shard, which may be dead.
    pub(crate) fn shard_owner(&self, shard: Shard) -> ShardOwner {
        self.shards[shard.index()]
    }

    /// Returns an empty write batch that applies only if the broker configs are unchanged since
    /// this image.
    pub(crate) fn require_broker_configs_unchanged(&self) -> WriteBatch {
        let mut batch = WriteBatch::default();
        self.require_broker_configs(&mut batch);
        batch
    }

    fn require_broker_configs(&self, batch: &mut WriteBatch) {
        batch.require_version(BROKER_CONFIGS, self.dynamic_configs_version);
        batch.require_version(STATIC_BROKER_CONFIGS, self.static_configs_version);
    }

    /// Returns an empty write batch that applies only if the topic (or its absence) and the broker
    /// configs are unchanged since this image.
    pub(crate) fn require_topic_unchanged(&self, name: &str) -> WriteBatch {
        let mut batch = self.require_broker_configs_unchanged();
        self.require_topic(&mut batch, name);
        batch
    }

    /// Makes a write batch apply only if the topic (or its absence) is unchanged since this image.
    pub(crate) fn require_topic(&self, batch: &mut WriteBatch, name: &str) {
        let version = self.topic(name).map_or(0, |topic| topic.version);
        batch.require_version(&topics::register_name(name), version);
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::{Command, Outcome};

    use super::*;
    use crate::metadata::configs::TopicConfigs;
    use crate::metadata::registers::set_register;

    fn load(engine: &Engine) -> Result<Arc<MetadataImage>, UnreadableRegister> {
        MetadataImage::load(engine, AclOptions::default())
    }

    fn write(engine: &mut Engine, image: &mut Arc<MetadataImage>, batch: &WriteBatch) -> Outcome {
        let outcomes = engine.write(batch).unwrap();
        batch
            .target_registers()
            .for_each(|name| MetadataImage::update(image, engine, name).unwrap());
        outcomes[0]
    }

    fn put_topic_batch(image: &MetadataImage, name: &str, id: u128, partitions: u32) -> WriteBatch {
        let mut batch = image.require_topic_unchanged(name);
        topics::push_upsert_command(
            &mut batch,
            name,
            Uuid::from_u128(id),
            partitions,
            &TopicConfigs::default(),
            &topics::ReplicaPlacement::default(),
        );
        batch
    }

    fn summarize_topics(image: &MetadataImage) -> Vec<(String, u128, u32, Option<u64>)> {
        let summary = |topic: &Topic| {
            assert_eq!(image.topic_by_id(topic.id).unwrap().version, topic.version);
            let Topic { name, id, configs, .. } = topic;
            (name.to_string(), id.as_u128(), topic.partition_count(), configs.retention_ms())
        };
        image.topics_from("").map(summary).collect()
    }

    #[test]
    fn incremental_updates_match_full_load_and_preserve_old_images() {
        let mut engine = Engine::in_memory();
        let mut image = load(&engine).unwrap();
        for (name, id) in [("a", 1), ("b", 2)] {
            let batch = put_topic_batch(&image, name, id, 3);
            write(&mut engine, &mut image, &batch);
        }
        let earlier = Arc::clone(&image);
        write(&mut engine, &mut image, &Command::DeleteTopic { register: "topic/a" }.into());
        let batch = put_topic_batch(&image, "a", 3, 1);
        write(&mut engine, &mut image, &batch);
        write(
            &mut engine,
            &mut image,
            &set_register(BROKER_CONFIGS, br#"{"log.retention.ms":"5"}"#).into(),
        );

        assert_eq!(
            summarize_topics(&image),
            [("a".into(), 3, 1, Some(5)), ("b".into(), 2, 3, Some(5))]
        );
        assert_eq!(summarize_topics(&image), summarize_topics(&load(&engine).unwrap()));
        assert_eq!(image.memory_bytes(), load(&engine).unwrap().memory_bytes());
        assert!(
            image.partition_for_log(earlier.topic("a").unwrap().log_name(0).unwrap()).is_none()
        );
        assert!(image.has_capacity_for(MAX_TOTAL_PARTITIONS - 4));
        assert!(!image.has_capacity_for(MAX_TOTAL_PARTITIONS - 3));
        assert_eq!(summarize_topics(&earlier)[0], ("a".into(), 1, 3, Some(604_800_000)));
        // Only the defaults have changed for this topic.
        assert_eq!(
            write(&mut engine, &mut image, &put_topic_batch(&earlier, "b", 2, 4)),
            Outcome::Conflict
        );
    }

    #[test]
    fn broker_heartbeat_does_not_create_new_image() {
        let mut engine = Engine::in_memory();
        let mut image = load(&engine).unwrap();
        let earlier = Arc::clone(&image);
        write(&mut engine, &mut image, &set_register("broker/7", b"{}").into());
        assert!(Arc::ptr_eq(&image, &earlier));
    }
}
