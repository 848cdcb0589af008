//! Clients that change and use topics with conditional write batches. Each write batch also appends
//! its token to a ledger, which therefore lists the executed write batches in order. The checker
//! replays them against the model.

use std::collections::BTreeMap;

use straum_engine::{Append, Command, OffsetCommitMode, Outcome, WriteBatch, partition_log};

use super::{REPLICAS, SimulatedNode, Simulation};
use crate::common::read_from;
use crate::model::specification::Model;

const LEDGER: &str = "ledger";
const TOPICS: [&str; 2] = ["topic/x", "topic/y"];
const GROUP: &str = "readers of topics";

#[derive(Debug)]
pub(super) struct TopicWrite {
    instance: u64,
    /// The token as text, used as the ledger entry and as the metadata of a topic that this write
    /// puts.
    token_text: String,
    register: &'static str,
    /// The metadata of the required topic version, or empty if the topic must not exist.
    required_metadata: Option<Vec<u8>>,
    action: TopicAction,
    outcomes: Vec<Outcome>,
}

#[derive(Debug)]
enum TopicAction {
    Put { id: u128, partitions: u32 },
    Delete,
    Append { log: String, payload: Vec<u8> },
}

impl TopicWrite {
    fn commands(&self) -> Vec<Command<'_>> {
        let register = self.register;
        let metadata = self.token_text.as_bytes();
        let mut commands = match &self.action {
            &TopicAction::Put { id, partitions } => {
                vec![Command::PutTopic {
                    register,
                    id,
                    partitions,
                    max_total_partitions: 3,
                    metadata,
                }]
            }
            TopicAction::Delete => vec![Command::DeleteTopic { register }],
            TopicAction::Append { log, payload } => {
                let mode = OffsetCommitMode::Overwrite;
                let commit = Command::CommitOffset { group: GROUP, log, offset: 1, metadata, mode };
                vec![Command::Append(Append::new(log, payload)), commit]
            }
        };
        commands.push(Command::Append(Append::new(LEDGER, metadata)));
        commands
    }
}

impl Simulation {
    /// Proposes a write batch based on this replica's state, which may be stale.
    pub(super) fn propose_topic_write(&mut self, node: usize) {
        self.last_token += 1;
        let token = self.last_token;
        let rng = &mut self.rng;
        let SimulatedNode { replica: Some(replica), instance, .. } = &mut self.nodes[node] else {
            return;
        };
        let register = TOPICS[rng.usize(..TOPICS.len())];
        let topic = replica.engine().topic(register);
        let id = topic.map_or(token.into(), |topic| topic.id);
        let action = match rng.u8(..10) {
            0..3 => TopicAction::Put { id, partitions: rng.u32(1..=2) },
            3 => TopicAction::Delete,
            kind => {
                let payload = vec![rng.u8(..); if kind == 4 { 70_000 } else { 300 }];
                TopicAction::Append { log: partition_log(id, rng.u32(..2)), payload }
            }
        };
        let required_metadata =
            rng.bool().then(|| topic.map_or(vec![], |topic| topic.metadata.into()));
        let instance = *instance;
        let token_text = token.to_string();
        let write = TopicWrite {
            instance,
            token_text,
            register,
            required_metadata,
            action,
            outcomes: vec![],
        };
        let mut write_batch = WriteBatch::from_iter(write.commands());
        if write.required_metadata.is_some() {
            write_batch.require_version(register, topic.map_or(0, |topic| topic.version));
        }
        if replica.is_ready() && replica.propose(self.now_ns, token, &write_batch).is_ok() {
            self.topic_writes.insert(token, write);
        }
        self.poll_replica(node);
    }

    /// Handles the outcome of a topic write. Returns `false` if the token belongs to something
    /// else.
    pub(super) fn handle_topic_outcome(&mut self, token: u64, outcome: Outcome) -> bool {
        self.topic_writes.get_mut(&token).map(|write| write.outcomes.push(outcome)).is_some()
    }

    /// Returns the number of conflicts, unknown partitions and exceeded partition limits.
    pub(crate) fn topic_rejection_counts(&self) -> [usize; 3] {
        [Outcome::Conflict, Outcome::UnknownPartition, Outcome::TooManyPartitions].map(|outcome| {
            self.topic_writes.values().filter(|write| write.outcomes.contains(&outcome)).count()
        })
    }

    pub(super) fn check_topics(&self) -> Result<(), String> {
        let engine = |node: usize| self.nodes[node].replica.as_ref().unwrap().engine();
        let mut model = Model::default();
        let mut not_run: BTreeMap<_, _> = self.topic_writes.iter().collect();
        let mut last_by_instance = BTreeMap::new();
        for (_, _, token_text) in read_from(engine(0), LEDGER, 0, u64::MAX).unwrap() {
            let token: u64 = str::from_utf8(&token_text).unwrap().parse().unwrap();
            let write =
                not_run.remove(&token).ok_or(format!("{token} was rejected or ran twice"))?;
            if last_by_instance.insert(write.instance, token) > Some(token) {
                return Err(format!("{token} ran after a later proposal of its replica"));
            }
            let found = model.topics.get(write.register).map_or(&[][..], |topic| &topic.metadata);
            if write.required_metadata.as_ref().is_some_and(|required| required != found) {
                return Err(format!("{token} ran although its condition failed"));
            }
            let expected: Vec<_> =
                write.commands().iter().map(|command| model.apply(command)).collect();
            // The model has no other registers, so its versions differ.
            let agree = |pair: (&Outcome, &Outcome)| {
                pair.0 == pair.1
                    || matches!(pair, (Outcome::RegisterSet(_), Outcome::RegisterSet(_)))
            };
            if !write.outcomes.iter().zip(&expected).all(agree) {
                return Err(format!("{token} had {:?}, not {expected:?}", write.outcomes));
            }
        }
        for (token, write) in not_run {
            let conflicts = vec![Outcome::Conflict; write.commands().len()];
            let has_conflict = write.required_metadata.is_some() && write.outcomes == conflicts;
            if !write.outcomes.is_empty() && !has_conflict {
                return Err(format!("{token} did not run, and had {:?}", write.outcomes));
            }
        }
        let expected = model.observe();
        for (node, engine) in (0..REPLICAS).map(|node| (node, engine(node))) {
            let logs = engine.log_names().filter(|log| log.starts_with('\0') || *log == LEDGER);
            let logs: BTreeMap<_, _> =
                logs.map(|log| (log, read_from(engine, log, 0, u64::MAX).unwrap())).collect();
            let commits =
                engine.committed_offsets(GROUP).map(|(log, committed)| (log, committed.metadata));
            let topic = |register: &str| engine.register(register).map(|(_, value)| value);
            let agrees = logs
                .iter()
                .map(|(log, payloads)| (*log, payloads))
                .eq(expected.logs.iter().map(|(log, contents)| (&**log, &contents.2)))
                && commits.eq(expected
                    .committed_offsets
                    .iter()
                    .map(|((_, log), committed)| (&**log, &*committed.1)))
                && TOPICS
                    .iter()
                    .all(|name| topic(name) == expected.registers.get(*name).map(Vec::as_slice));
            if !agrees {
                return Err(format!("the topics of replica {node} differ from the model"));
            }
        }
        Ok(())
    }
}
