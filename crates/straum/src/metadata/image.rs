//! The metadata image: an immutable snapshot of the cluster's metadata, as in Kafka (KIP-631).
//!
//! It is derived from applied journal entries and never from a proposal, so there is nothing to
//! roll back. Broker liveness is not part of it. Cloning is cheap, and an update copies only what
//! changes.

use std::collections::HashSet;
use std::sync::Arc;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use straum_engine::{Engine, RegisterVersion, WriteBatch, split_partition_log};
use uuid::Uuid;

use crate::metadata::acls::Acls;
use crate::metadata::configs::{BrokerConfigs, Given};
use crate::metadata::credentials::Users;
use crate::metadata::registers::{
    ACL_PREFIX, ACLS, CLUSTER_ID, CLUSTER_VERSION, CONFIGS, TOPIC_PREFIX, USER_PREFIX,
    USERS_SECRET, UnreadableRegister,
};
use crate::metadata::shards::{SHARD_COUNT, Shard, ShardOwner};
use crate::metadata::topics::{self, INTERNAL_TOPICS, MAX_TOTAL_PARTITIONS, Topic};

/// The only cluster version that this build supports. A rolling upgrade raises the stored version
/// once every broker supports the next one; a broker that finds another version stops.
pub const SUPPORTED_CLUSTER_VERSION: u16 = 1;

/// The cluster's metadata as of one position in the journal.
#[derive(Clone, Debug)]
pub struct MetadataImage {
    cluster_id: Option<Arc<str>>,
    topics_by_name: RedBlackTreeMapSync<Arc<str>, Arc<Topic>>,
    topics_by_id: HashTrieMapSync<Uuid, Arc<Topic>>,
    total_partitions: u32,
    topics_version: u64,
    broker_configs: Arc<BrokerConfigs>,
    broker_configs_version: RegisterVersion,
    acls: Acls,
    users: Users,
    shards: Arc<[ShardOwner; SHARD_COUNT]>,
}

impl MetadataImage {
    /// Builds the image of an engine's state. `static_configs` and `super_users` come from the
    /// broker's command line, and are the same in every image of one process.
    ///
    /// # Errors
    /// [`UnreadableRegister`], also for an unsupported cluster version.
    pub fn load(
        engine: &Engine,
        static_configs: Given,
        super_users: HashSet<String>,
    ) -> Result<Arc<Self>, UnreadableRegister> {
        let broker_configs = BrokerConfigs { shared: Given::new(), at_start: static_configs };
        let mut image = Arc::new(Self {
            cluster_id: None,
            topics_by_name: RedBlackTreeMapSync::default(),
            topics_by_id: HashTrieMapSync::default(),
            total_partitions: 0,
            topics_version: 0,
            broker_configs: Arc::new(broker_configs),
            broker_configs_version: 0,
            acls: Acls::new(super_users),
            users: Users::default(),
            shards: Arc::new([ShardOwner::default(); SHARD_COUNT]),
        });
        Self::update(&mut image, engine, CLUSTER_VERSION)?; // It explains any later error.
        for (register, ..) in engine.registers("") {
            Self::update(&mut image, engine, register)?;
        }
        Ok(image)
    }

    /// Replaces `image` with one that has the engine's current value of `register`. Other holders
    /// keep the previous image. A register that is not metadata leaves the pointer unchanged.
    ///
    /// # Errors
    /// [`UnreadableRegister`].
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
        } else if register == ACLS || register.starts_with(ACL_PREFIX) {
            let image = Arc::make_mut(image);
            image.acls.update(register, stored.map(|(version, _)| version)).map_err(unreadable)?;
            image.topics_version += 1;
        } else if register == USERS_SECRET || register.starts_with(USER_PREFIX) {
            Arc::make_mut(image).users.update(register, stored)?;
        } else if let Some(shard) = Shard::of_register(register) {
            let broker = value.map(serde_json::from_slice).transpose().map_err(unreadable)?;
            let owner = ShardOwner { broker, epoch: stored.map_or(0, |(version, _)| version) };
            Arc::make_mut(&mut Arc::make_mut(image).shards)[shard.index()] = owner;
        } else if register == CONFIGS
            && let Some((version, value)) = stored
        {
            let dynamic = serde_json::from_slice(value).map_err(unreadable)?;
            Arc::make_mut(image).set_broker_configs(dynamic, version);
        } else if register == CLUSTER_ID {
            Arc::make_mut(image).cluster_id = value.map(|id| String::from_utf8_lossy(id).into());
        } else if register == CLUSTER_VERSION
            && let Some(value) = value
        {
            let version: u16 = serde_json::from_slice(value).map_err(unreadable)?;
            if version != SUPPORTED_CLUSTER_VERSION {
                let reason = format!(
                    "the cluster has version {version} and this build supports only version \
                     {SUPPORTED_CLUSTER_VERSION}; upgrade this broker"
                );
                return Err(UnreadableRegister::new(register, &reason));
            }
        }
        Ok(())
    }

    fn set_topic(&mut self, name: &str, topic: Option<Topic>) {
        if let Some(previous) = self.topics_by_name.get(name).cloned() {
            self.total_partitions -= previous.partition_count();
            self.topics_by_id.remove_mut(&previous.id);
            self.topics_by_name.remove_mut(name);
        }
        if let Some(topic) = topic.map(Arc::new) {
            self.total_partitions += topic.partition_count();
            self.topics_by_id.insert_mut(topic.id, Arc::clone(&topic));
            self.topics_by_name.insert_mut(Arc::clone(&topic.name), topic);
        }
        self.topics_version += 1;
    }

    fn set_broker_configs(&mut self, shared: Given, version: RegisterVersion) {
        let at_start = self.broker_configs.at_start.clone();
        self.broker_configs = Arc::new(BrokerConfigs { shared, at_start });
        self.broker_configs_version = version;
        for topic in self.topics_by_name.clone().values() {
            let configs = topic.configs.clone().with_defaults(&self.broker_configs);
            self.set_topic(&topic.name, Some(Topic { configs, ..Topic::clone(topic) }));
        }
    }

    /// The cluster id; `None` only before the cluster is bootstrapped, when no request is served.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    /// The topic with this name.
    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.topics_by_name.get(name).map(|topic| &**topic)
    }

    /// The topic with this id.
    pub fn topic_by_id(&self, id: Uuid) -> Option<&Topic> {
        self.topics_by_id.get(&id).map(|topic| &**topic)
    }

    /// The topics whose names are not less than `name`, in order of name.
    pub fn topics_from<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Topic> + use<'a> {
        self.topics_by_name.range(Arc::<str>::from(name)..).map(|(_, topic)| &**topic)
    }

    /// The topic and the partition index that a log belongs to.
    pub fn partition_of(&self, log: &str) -> Option<(&Topic, i32)> {
        let (id, partition) = split_partition_log(log)?;
        Some((self.topic_by_id(Uuid::from_u128(id))?, partition.cast_signed()))
    }

    /// A number that grows whenever a topic or an ACL changes, so that subscriptions may match
    /// other topics. It is only comparable within one process.
    pub fn topics_version(&self) -> u64 {
        self.topics_version
    }

    /// Whether the cluster's limit allows this many more partitions.
    pub fn has_capacity_for(&self, partitions: u32) -> bool {
        self.total_partitions + partitions <= MAX_TOTAL_PARTITIONS
    }

    /// Whether a Metadata request may create this topic (`auto.create.topics.enable`).
    pub fn allows_auto_creation(&self, name: &str) -> bool {
        self.broker_configs.creates_topics() && !INTERNAL_TOPICS.contains(&name)
    }

    /// The broker configs, which are also the defaults of topic configs.
    pub fn broker_configs(&self) -> &Arc<BrokerConfigs> {
        &self.broker_configs
    }

    /// The ACLs.
    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    /// The users with SCRAM credentials.
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// The owner of a shard, dead or alive.
    pub fn shard_owner(&self, shard: Shard) -> ShardOwner {
        self.shards[shard.index()]
    }

    /// An empty batch that applies only if the broker configs are still as in this image.
    pub fn if_broker_configs_unchanged(&self) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.require(CONFIGS, self.broker_configs_version);
        batch
    }

    /// An empty batch that applies only if the topic, or its absence, and the defaults of its
    /// configs are still as in this image.
    pub fn if_topic_unchanged(&self, name: &str) -> WriteBatch {
        let mut batch = self.if_broker_configs_unchanged();
        batch.require(&topics::register(name), self.topic(name).map_or(0, |topic| topic.version));
        batch
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::{Command, Outcome};

    use super::*;
    use crate::metadata::configs::Configs;
    use crate::metadata::registers::set;

    fn load(engine: &Engine) -> Result<Arc<MetadataImage>, UnreadableRegister> {
        MetadataImage::load(engine, Given::new(), HashSet::new())
    }

    fn write(engine: &mut Engine, image: &mut Arc<MetadataImage>, batch: &WriteBatch) -> Outcome {
        let outcomes = engine.write(batch).unwrap();
        batch.registers().for_each(|name| MetadataImage::update(image, engine, name).unwrap());
        outcomes[0]
    }

    fn put(image: &MetadataImage, name: &str, id: u128, partitions: u32) -> WriteBatch {
        let mut batch = image.if_topic_unchanged(name);
        topics::put(&mut batch, name, Uuid::from_u128(id), partitions, &Configs::default());
        batch
    }

    fn summary(image: &MetadataImage) -> Vec<(String, u128, u32, Option<u64>)> {
        let summary = |topic: &Topic| {
            assert_eq!(image.topic_by_id(topic.id).unwrap().version, topic.version);
            let Topic { name, id, configs, .. } = topic;
            (name.to_string(), id.as_u128(), topic.partition_count(), configs.retention_ms())
        };
        image.topics_from("").map(summary).collect()
    }

    #[test]
    fn updates_yield_the_image_that_a_restart_loads_and_leave_earlier_images_alone() {
        let mut engine = Engine::in_memory();
        let mut image = load(&engine).unwrap();
        for (name, id) in [("a", 1), ("b", 2)] {
            let batch = put(&image, name, id, 3);
            write(&mut engine, &mut image, &batch);
        }
        let earlier = Arc::clone(&image);
        write(&mut engine, &mut image, &Command::DeleteTopic { register: "topic/a" }.into());
        let batch = put(&image, "a", 3, 1);
        write(&mut engine, &mut image, &batch);
        write(&mut engine, &mut image, &set(CONFIGS, br#"{"log.retention.ms":"5"}"#).into());

        assert_eq!(summary(&image), [("a".into(), 3, 1, Some(5)), ("b".into(), 2, 3, Some(5))]);
        assert_eq!(summary(&image), summary(&load(&engine).unwrap()));
        assert!(image.partition_of(earlier.topic("a").unwrap().log(0).unwrap()).is_none());
        assert!(image.has_capacity_for(MAX_TOTAL_PARTITIONS - 4));
        assert!(!image.has_capacity_for(MAX_TOTAL_PARTITIONS - 3));
        assert_eq!(summary(&earlier)[0], ("a".into(), 1, 3, Some(604_800_000)));
        // Only the defaults have changed for this topic.
        assert_eq!(write(&mut engine, &mut image, &put(&earlier, "b", 2, 4)), Outcome::Conflict);
    }

    #[test]
    fn a_broker_heartbeat_is_not_a_new_image() {
        let mut engine = Engine::in_memory();
        let mut image = load(&engine).unwrap();
        let earlier = Arc::clone(&image);
        write(&mut engine, &mut image, &set("broker/7", b"{}").into());
        assert!(Arc::ptr_eq(&image, &earlier));
    }

    #[test]
    fn a_newer_cluster_version_is_rejected() {
        let mut engine = Engine::in_memory();
        engine.apply(&set(CLUSTER_VERSION, b"2")).unwrap();
        assert!(load(&engine).unwrap_err().to_string().contains("upgrade this broker"));
    }
}
