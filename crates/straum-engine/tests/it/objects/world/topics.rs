//! Clients that change and use topics with conditional write batches. Each batch also appends its token to a ledger,
//! which so lists the batches that ran, in their order. The checker replays them on the specification.

use std::collections::BTreeMap;

use straum_engine::{Append, Command, OffsetCommitMode, Outcome, WriteBatch, partition_log};

use super::{REPLICAS, Seat, World};
use crate::common::read_from;
use crate::model::specification::Model;

const LEDGER: &str = "ledger";
const TOPICS: [&str; 2] = ["topic/x", "topic/y"];
const GROUP: &str = "readers of topics";

#[derive(Debug)]
pub(super) struct TopicWrite {
    life: u64,
    /// The token as text: the entry in the ledger, and the metadata of a topic that this puts.
    name: String,
    register: &'static str,
    /// The metadata of the version of the topic that is required; empty if it must not exist.
    requires: Option<Vec<u8>>,
    action: Action,
    outcomes: Vec<Outcome>,
}

#[derive(Debug)]
enum Action {
    Put { id: u128, partitions: u32 },
    Delete,
    Append { log: String, payload: Vec<u8> },
}

impl TopicWrite {
    fn commands(&self) -> Vec<Command<'_>> {
        let (register, metadata) = (self.register, self.name.as_bytes());
        let mut commands = match &self.action {
            &Action::Put { id, partitions } => {
                vec![Command::PutTopic {
                    register,
                    id,
                    partitions,
                    max_total_partitions: 3,
                    metadata,
                }]
            }
            Action::Delete => vec![Command::DeleteTopic { register }],
            Action::Append { log, payload } => {
                let mode = OffsetCommitMode::Set;
                let commit = Command::Commit { group: GROUP, log, offset: 1, metadata, mode };
                vec![Command::Append(Append::record(log, payload)), commit]
            }
        };
        commands.push(Command::Append(Append::record(LEDGER, metadata)));
        commands
    }
}

impl World {
    /// Proposes a write batch from what this replica knows, which may be stale.
    pub(super) fn use_topic(&mut self, seat: usize) {
        self.messages += 1;
        let (token, rng) = (self.messages, &mut self.rng);
        let Seat { replica: Some(replica), life, .. } = &mut self.seats[seat] else { return };
        let register = TOPICS[rng.usize(..TOPICS.len())];
        let topic = replica.engine().topic(register);
        let id = topic.map_or(token.into(), |topic| topic.id);
        let action = match rng.u8(..10) {
            0..3 => Action::Put { id, partitions: rng.u32(1..=2) },
            3 => Action::Delete,
            kind => {
                let payload = vec![rng.u8(..); if kind == 4 { 70_000 } else { 300 }];
                Action::Append { log: partition_log(id, rng.u32(..2)), payload }
            }
        };
        let requires = rng.bool().then(|| topic.map_or(vec![], |topic| topic.metadata.into()));
        let (life, name) = (*life, token.to_string());
        let write = TopicWrite { life, name, register, requires, action, outcomes: vec![] };
        let mut batch = WriteBatch::from_iter(write.commands());
        if write.requires.is_some() {
            batch.require(register, topic.map_or(0, |topic| topic.version));
        }
        if replica.is_ready() && replica.propose(self.now_ns, token, &batch).is_ok() {
            self.topic_writes.insert(token, write);
        }
        self.follow(seat);
    }

    /// Takes an outcome. False if it is of something else.
    pub(super) fn is_of_topic(&mut self, token: u64, outcome: Outcome) -> bool {
        self.topic_writes.get_mut(&token).map(|write| write.outcomes.push(outcome)).is_some()
    }

    /// How often these outcomes were reported: a conflict, an unknown partition, too many partitions.
    pub(crate) fn topic_rejections(&self) -> [usize; 3] {
        [Outcome::Conflict, Outcome::UnknownPartition, Outcome::TooManyPartitions].map(|outcome| {
            self.topic_writes.values().filter(|write| write.outcomes.contains(&outcome)).count()
        })
    }

    pub(super) fn check_topics(&self) -> Result<(), String> {
        let engine = |seat: usize| self.seats[seat].replica.as_ref().unwrap().engine();
        let mut model = Model::default();
        let mut not_run: BTreeMap<_, _> = self.topic_writes.iter().collect();
        let mut last_of_life = BTreeMap::new();
        for (_, _, name) in read_from(engine(0), LEDGER, 0, u64::MAX).unwrap() {
            let token: u64 = str::from_utf8(&name).unwrap().parse().unwrap();
            let write =
                not_run.remove(&token).ok_or(format!("{token} was refused, or ran twice"))?;
            if last_of_life.insert(write.life, token) > Some(token) {
                return Err(format!("{token} ran after a later proposal of its replica"));
            }
            let found = model.topics.get(write.register).map_or(&[][..], |topic| &topic.metadata);
            if write.requires.as_ref().is_some_and(|required| required != found) {
                return Err(format!("{token} ran although its condition failed"));
            }
            let expected: Vec<_> = write.commands().iter().map(|it| model.apply(it)).collect();
            // The model knows no other registers, so its versions differ.
            let agree = |pair: (&Outcome, &Outcome)| {
                pair.0 == pair.1 || matches!(pair, (Outcome::Set(_), Outcome::Set(_)))
            };
            if !write.outcomes.iter().zip(&expected).all(agree) {
                return Err(format!("{token} had {:?}, not {expected:?}", write.outcomes));
            }
        }
        for (token, write) in not_run {
            let conflicts = vec![Outcome::Conflict; write.commands().len()];
            let has_conflict = write.requires.is_some() && write.outcomes == conflicts;
            if !write.outcomes.is_empty() && !has_conflict {
                return Err(format!("{token} did not run, and had {:?}", write.outcomes));
            }
        }
        let expected = model.shown();
        for (seat, engine) in (0..REPLICAS).map(|seat| (seat, engine(seat))) {
            let logs = engine.keys().filter(|log| log.starts_with('\0') || *log == LEDGER);
            let logs: BTreeMap<_, _> =
                logs.map(|log| (log, read_from(engine, log, 0, u64::MAX).unwrap())).collect();
            let commits = engine.commits(GROUP).map(|(log, it)| (log, it.metadata));
            let topic = |register: &str| engine.register(register).map(|(_, value)| value);
            let agrees = logs
                .iter()
                .map(|(log, all)| (*log, all))
                .eq(expected.logs.iter().map(|(log, it)| (&**log, &it.2)))
                && commits.eq(expected.commits.iter().map(|((_, log), it)| (&**log, &*it.1)))
                && TOPICS
                    .iter()
                    .all(|name| topic(name) == expected.registers.get(*name).map(Vec::as_slice));
            if !agrees {
                return Err(format!("the topics of replica {seat} are not those of the model"));
            }
        }
        Ok(())
    }
}
