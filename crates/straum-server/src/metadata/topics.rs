//! Topics: their names, ids, partitions and configurations. Each topic has a register of the journal. Each partition has a log,
//! whose key is the topic's name, a slash and the number of the partition.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::{Arc, PoisonError, RwLock};

use serde::{Deserialize, Serialize};
use straum::files::Files;
use straum::{Command, Engine, Refused};
use uuid::Uuid;

use crate::metadata::acls::Acls;
use crate::metadata::configs::{BrokerConfigs, Configs, Given};
use crate::metadata::registers::{ACL_PREFIX, ACLS, CONFIGS, CommandSink, TOPIC_PREFIX};
use crate::protocol::compression::Codec;

/// The largest number of partitions of a topic.
pub const MAX_PARTITIONS: u32 = 10_000;

/// The largest number of partitions of all topics together.
pub const MAX_TOTAL_PARTITIONS: u32 = 200_000;

/// A topic.
#[derive(Clone, Debug)]
pub struct Topic {
    /// An id that no other topic ever has, not even a later one of the same name.
    pub id: Uuid,
    /// The configurations that the topic was given.
    pub configs: Configs,
    /// The keys of the partitions' logs.
    pub logs: Vec<Box<str>>,
    /// The number of partitions in the journal. A new partition is not there yet if the journal is shared.
    pub in_journal: usize,
}

/// A topic as its register holds it, in JSON. Fields may be added; none may change its meaning.
#[derive(Serialize, Deserialize)]
struct StoredTopic {
    id: Uuid,
    partitions: u32,
    #[serde(default)]
    configs: Given,
    /// Whether the broker's retention holds for the topic if it was given none. Earlier versions, which did not write this, kept
    /// its records for ever.
    #[serde(default)]
    has_default_retention: bool,
}

/// The codecs of the topics that name one in `compression.type`. Other threads compress batches for them, before the broker's
/// thread gets the batches.
#[derive(Debug, Default)]
pub struct TopicCodecs(RwLock<HashMap<String, Codec>>);

impl TopicCodecs {
    /// The codec in which a topic's batches are stored; `None` if they are stored as they come.
    pub fn get(&self, topic: &str) -> Option<Codec> {
        let codecs = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if codecs.is_empty() { None } else { codecs.get(topic).copied() }
    }

    fn set(&self, topic: &str, codec: Option<Codec>) {
        if self.get(topic) == codec {
            return;
        }
        let mut codecs = self.0.write().unwrap_or_else(PoisonError::into_inner);
        match codec {
            Some(codec) => codecs.insert(topic.to_owned(), codec),
            None => codecs.remove(topic),
        };
    }
}

/// All topics, in the order of their names, and the rules for who may use them.
#[derive(Debug, Default)]
pub struct Topics {
    by_name: BTreeMap<String, Topic>,
    names: HashMap<Uuid, String>,
    /// The number of partitions of all topics together.
    partitions: usize,
    version: u64,
    broker_configs: Arc<BrokerConfigs>,
    codecs: Arc<TopicCodecs>,
    acls: Acls,
}

/// Topics in which Kafka keeps its own state. Here they would stay empty.
pub const KAFKAS_OWN: [&str; 3] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Whether a topic can have this name. The rules are Kafka's.
pub fn is_valid_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len())
        && name.bytes().all(is_legal)
        && name != "."
        && name != ".."
        && name != "__cluster_metadata" // Kafka's own log.
}

/// Splits the key of a log into the topic and the partition.
pub fn split_log(log: &str) -> Option<(&str, i32)> {
    let (topic, partition) = log.rsplit_once('/')?;
    Some((topic, partition.parse().ok()?))
}

impl Topic {
    /// A topic that is not in the journal yet.
    pub fn new(name: &str, id: Uuid, partitions: u32, configs: Configs) -> Self {
        let logs = (0..partitions).map(|partition| format!("{name}/{partition}").into()).collect();
        Self { id, configs, logs, in_journal: 0 }
    }

    /// Whether a partition is in the journal, so that all brokers know it.
    pub fn is_in_journal(&self, partition: i32) -> bool {
        usize::try_from(partition).is_ok_and(|partition| partition < self.in_journal)
    }

    /// The key of a partition's log; `None` if there is no such partition.
    pub fn log(&self, partition: i32) -> Option<&str> {
        Some(self.logs.get(usize::try_from(partition).ok()?)?)
    }

    fn restore(name: &str, value: &[u8], broker: &Arc<BrokerConfigs>) -> Result<Self, String> {
        let stored: StoredTopic = serde_json::from_slice(value)
            .map_err(|error| format!("the topic {name} cannot be read: {error}"))?;
        let mut given = stored.configs;
        if !stored.has_default_retention {
            given.entry("retention.ms".into()).or_insert_with(|| "-1".into());
        }
        let configs = Configs::new(given, Arc::clone(broker));
        let topic = Self::new(name, stored.id, stored.partitions, configs);
        Ok(Self { in_journal: topic.logs.len(), ..topic })
    }

    fn stored(&self) -> Result<Vec<u8>, Refused> {
        let partitions = u32::try_from(self.logs.len()).unwrap_or(u32::MAX);
        let configs = self.configs.given().clone();
        let stored = StoredTopic { id: self.id, partitions, configs, has_default_retention: true };
        serde_json::to_vec(&stored)
            .map_err(|_| Refused::Malformed("a topic cannot be written down"))
    }
}

impl Topics {
    /// The topics in a journal.
    ///
    /// # Errors
    /// The name of a topic that cannot be read, and the reason.
    pub fn of<F: Files>(engine: &Engine<F>) -> Result<Self, String> {
        let mut topics = Self::default();
        topics.reload(engine)?;
        Ok(topics)
    }

    /// Reads all topics from the journal again.
    ///
    /// # Errors
    /// The errors of [`of`](Self::of). The topics are as they were.
    pub fn reload<F: Files>(&mut self, engine: &Engine<F>) -> Result<(), String> {
        self.learn(CONFIGS, engine)?;
        self.change_acls().reload(engine)?;
        let restore = |(register, _, value): (&str, _, &[u8])| {
            let name = register.strip_prefix(TOPIC_PREFIX).unwrap_or(register);
            Ok((name.to_owned(), Topic::restore(name, value, &self.broker_configs)?))
        };
        let all =
            engine.registers(TOPIC_PREFIX).map(restore).collect::<Result<Vec<_>, String>>()?;
        for name in mem::take(&mut self.by_name).into_keys() {
            self.codecs.set(&name, None);
        }
        self.names.clear();
        self.partitions = 0;
        for (name, topic) in all {
            self.insert(&name, topic);
        }
        Ok(())
    }

    /// The configurations of brokers, which topics have that were given none.
    pub fn broker_configs(&self) -> &Arc<BrokerConfigs> {
        &self.broker_configs
    }

    /// Sets the configurations of brokers.
    pub fn set_broker_configs(&mut self, configs: BrokerConfigs) {
        self.broker_configs = Arc::new(configs);
        for (name, topic) in &mut self.by_name {
            topic.configs = mem::take(&mut topic.configs).with_defaults(&self.broker_configs);
            self.codecs.set(name, topic.configs.codec());
        }
    }

    /// Writes the configurations that all brokers share into the journal.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn put_broker_configs(
        &mut self,
        journal: &mut impl CommandSink,
        configs: BrokerConfigs,
    ) -> Result<(), Refused> {
        let value = serde_json::to_vec(&configs.shared)
            .map_err(|_| Refused::Malformed("the configurations cannot be written down"))?;
        let set = Command::Set { name: CONFIGS, value: Some(&value), if_version: None };
        journal.change(&[set])?;
        self.set_broker_configs(configs);
        Ok(())
    }

    /// The codecs of topics, for other threads.
    pub fn codecs(&self) -> &Arc<TopicCodecs> {
        &self.codecs
    }

    fn insert(&mut self, name: &str, mut topic: Topic) {
        topic.configs = topic.configs.with_defaults(&self.broker_configs);
        self.codecs.set(name, topic.configs.codec());
        self.names.insert(topic.id, name.to_owned());
        self.version += 1;
        self.partitions += topic.logs.len();
        let id = topic.id;
        if let Some(before) = self.by_name.insert(name.to_owned(), topic) {
            self.partitions -= before.logs.len();
            if before.id != id {
                self.names.remove(&before.id);
            }
        }
    }

    /// The rules for who may do what.
    pub fn acls(&self) -> &Acls {
        &self.acls
    }

    /// The rules, to change them. The [`version`](Self::version) rises, since patterns for topics may match others now.
    pub fn change_acls(&mut self) -> &mut Acls {
        self.version += 1;
        &mut self.acls
    }

    /// A number that rises with every change of a topic or a rule. It begins anew with the process.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether `partitions` more partitions are allowed.
    pub fn have_room_for(&self, partitions: u32) -> bool {
        self.partitions + partitions as usize <= MAX_TOTAL_PARTITIONS as usize
    }

    /// The topic with this name.
    pub fn get(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name)
    }

    /// Whether there is a topic of this name.
    pub fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    /// The topic with this id, and its name.
    pub fn by_id(&self, id: Uuid) -> Option<(&str, &Topic)> {
        let name = self.names.get(&id)?;
        Some((name, self.by_name.get(name)?))
    }

    /// The topics whose names are not below `name`, in order.
    pub fn from<'a>(&'a self, name: &str) -> impl Iterator<Item = (&'a str, &'a Topic)> {
        self.by_name.range(name.to_owned()..).map(|(name, topic)| (name.as_str(), topic))
    }

    /// Creates a topic, or replaces one.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn put(
        &mut self,
        journal: &mut impl CommandSink,
        name: &str,
        topic: Topic,
    ) -> Result<(), Refused> {
        let (register, value) = (format!("{TOPIC_PREFIX}{name}"), topic.stored()?);
        let set = Command::Set { name: &register, value: Some(&value), if_version: None };
        journal.change(&[set])?;
        let before = self.get(name).filter(|before| before.id == topic.id);
        let in_journal = before.map_or(0, |before| before.in_journal);
        self.insert(name, Topic { in_journal, ..topic });
        Ok(())
    }

    /// Follows a change of a register in the journal.
    ///
    /// # Errors
    /// The errors of [`of`](Self::of).
    pub fn learn<F: Files>(&mut self, register: &str, engine: &Engine<F>) -> Result<(), String> {
        if register == CONFIGS {
            let stored = engine.register(CONFIGS).map(|(_, value)| serde_json::from_slice(value));
            let stored = stored.transpose();
            let shared = stored
                .map_err(|error| format!("the brokers' configurations cannot be read: {error}"))?;
            let at_start = self.broker_configs.at_start.clone();
            self.set_broker_configs(BrokerConfigs { shared: shared.unwrap_or_default(), at_start });
        }
        if register == ACLS || register.starts_with(ACL_PREFIX) {
            self.change_acls().learn(register, engine)?;
        }
        let Some(name) = register.strip_prefix(TOPIC_PREFIX) else { return Ok(()) };
        match engine.register(register) {
            Some((_, value)) => {
                self.insert(name, Topic::restore(name, value, &self.broker_configs)?);
            }
            None => self.forget(name),
        }
        Ok(())
    }

    fn forget(&mut self, name: &str) {
        let Some(topic) = self.by_name.remove(name) else { return };
        self.version += 1;
        self.partitions -= topic.logs.len();
        self.names.remove(&topic.id);
        self.codecs.set(name, None);
    }

    /// Removes a topic with all its records, in one step. Returns false if there is no such topic.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn remove(&mut self, journal: &mut impl CommandSink, name: &str) -> Result<bool, Refused> {
        let Some(topic) = self.by_name.get(name) else { return Ok(false) };
        let register = format!("{TOPIC_PREFIX}{name}");
        let forget = Command::Set { name: &register, value: None, if_version: None };
        let drops = topic.logs.iter().map(|log| Command::Drop { log });
        let commands: Vec<_> = drops.chain([forget]).collect();
        journal.change(&commands)?;
        self.forget(name);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_that_kafka_takes() {
        let internal = ["__consumer_offsets", "__debezium-heartbeat.shop", "__"];
        for name in
            ["a", "fruit.2026_eu-west", "_x", "...", &"n".repeat(249)].iter().chain(&internal)
        {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", ".", "..", "a/b", "a b", "é", "__cluster_metadata", &"n".repeat(250)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }

    #[test]
    fn topics_are_found_again_in_the_engine() {
        let mut engine = Engine::in_memory();
        let mut topics = Topics::default();
        let mut configs = Configs::default();
        configs.set("retention.ms", Some("5")).unwrap();
        let id = Uuid::from_u128(7);
        topics.put(&mut engine, "a", Topic::new("a", id, 3, configs.clone())).unwrap();
        topics.put(&mut engine, "b", Topic::new("b", Uuid::from_u128(8), 1, configs)).unwrap();
        engine.append("a/2", b"m").unwrap();
        assert!(topics.remove(&mut engine, "b").unwrap());
        assert!(!topics.remove(&mut engine, "b").unwrap());

        let again = Topics::of(&engine).unwrap();
        let (name, topic) = again.by_id(id).unwrap();
        assert_eq!(
            (name, topic.log(2), topic.log(3), topic.log(-1)),
            ("a", Some("a/2"), None, None)
        );
        assert_eq!(topic.configs.retention_ms(), Some(5));
        assert_eq!(again.from("").count(), 1);
    }

    #[test]
    fn a_topic_of_an_earlier_version_keeps_its_records_until_somebody_says_otherwise() {
        let mut engine = Engine::in_memory();
        let old = |configs: &str| {
            format!(r#"{{"id":"{}","partitions":1,"configs":{{{configs}}}}}"#, Uuid::from_u128(7))
        };
        for (name, configs) in [("topic/kept", ""), ("topic/brief", r#""retention.ms":"5""#)] {
            let value = old(configs);
            let value = Some(value.as_bytes());
            engine.change(&[Command::Set { name, value, if_version: None }]).unwrap();
        }
        let mut topics = Topics::of(&engine).unwrap();
        let new = Topic::new("new", Uuid::from_u128(8), 1, Configs::default());
        topics.put(&mut engine, "new", new).unwrap();
        let kept = topics.get("kept").unwrap().clone();
        topics.put(&mut engine, "kept", kept).unwrap(); // As this version writes it.
        let again = Topics::of(&engine).unwrap();
        for topics in [&topics, &again] {
            let retention = |name| topics.get(name).unwrap().configs.retention_ms();
            assert_eq!(["kept", "brief", "new"].map(retention), [None, Some(5), Some(604_800_000)]);
        }
    }
}
