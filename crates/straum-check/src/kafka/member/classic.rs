//! The classic protocol: the coordinator collects all members for each generation, and one of them assigns the partitions.

use std::time::{Duration, Instant};

use super::{GroupProtocol, HEARTBEAT, Membership, UNKNOWN_MEMBER_ID, ask, first_error};
use crate::history::{Error, Offset};
use crate::kafka::client::{Client, PATIENCE, error};
use crate::kafka::errors::{Effect, effect};
use crate::kafka::requests::transactions::{Committer, stable_offsets};
use crate::kafka::requests::{
    self, ErrorCode, JoinGroupResponse, Partition, PerPartition, Request,
};
use crate::kafka::run::back_off;
use crate::time::{MILLISECOND, Nanos};

const MEMBER_ID_REQUIRED: ErrorCode = 79;

pub(in crate::kafka) struct ClassicProtocol {
    group: String,
    /// The partitions of the group's topic.
    partitions: Vec<Partition>,
    /// The id that the coordinator gave the member. Empty until then.
    id: String,
    generation: i32,
    session: Nanos,
    last_heard: Instant,
}

impl ClassicProtocol {
    pub(in crate::kafka) fn new(group: String, partitions: Vec<Partition>, session: Nanos) -> Self {
        let last_heard = Instant::now();
        Self { group, partitions, id: String::new(), generation: -1, session, last_heard }
    }

    fn ask_to_join(&self, coordinator: &mut Client<'_>) -> Result<JoinGroupResponse, Error> {
        let topic = self.partitions.first().map(|(topic, _)| topic.clone());
        let session_ms = i32::try_from(self.session / MILLISECOND).unwrap_or(i32::MAX);
        let join = requests::join_group(&self.group, &self.id, topic.as_slice(), session_ms);
        ask(coordinator, &join, |_| 0)
    }

    /// Assigns the partitions to the members in turn.
    fn assign(&self, joined: &JoinGroupResponse) -> Vec<(String, Vec<Partition>)> {
        let mut shares: Vec<_> = joined.members.iter().map(|id| (id.clone(), Vec::new())).collect();
        let count = shares.len().max(1);
        for (index, partition) in self.partitions.iter().enumerate() {
            if let Some((_, owned)) = shares.get_mut(index % count) {
                owned.push(partition.clone());
            }
        }
        shares
    }
}

impl GroupProtocol for ClassicProtocol {
    fn committer(&self) -> Committer<'_> {
        Committer { group: &self.group, generation: self.generation, member: &self.id }
    }

    fn join(&mut self, coordinator: &mut Client<'_>) -> Result<Vec<Partition>, Error> {
        let mut joined = self.ask_to_join(coordinator)?;
        if joined.code == MEMBER_ID_REQUIRED {
            self.id = joined.member;
            joined = self.ask_to_join(coordinator)?;
        }
        if joined.code != 0 {
            return Err(error(joined.code));
        }
        self.id.clone_from(&joined.member);
        self.generation = joined.generation;
        let shares = if joined.leader == joined.member { self.assign(&joined) } else { Vec::new() };
        let sync = requests::sync_group(&self.group, joined.generation, &self.id, &shares);
        let (_, owned) = ask(coordinator, &sync, |(code, _)| *code)?;
        self.last_heard = Instant::now();
        Ok(owned)
    }

    fn committed(
        &self,
        coordinator: &mut Client<'_>,
        of: &[Partition],
        stable: bool,
    ) -> Result<PerPartition<Offset>, Error> {
        let request = if stable {
            stable_offsets(&self.group, of)
        } else {
            requests::offset_fetch(&self.group, of)
        };
        ask(coordinator, &request, first_error)
    }

    fn commit(&self, next: &[(Partition, Offset)]) -> Request<PerPartition<()>> {
        requests::offset_commit(&self.group, self.generation, &self.id, next)
    }

    fn heartbeat(&mut self, coordinator: &mut Client<'_>) -> Membership {
        if self.last_heard.elapsed() < HEARTBEAT {
            return Membership::Kept;
        }
        let heartbeat = requests::heartbeat(&self.group, self.generation, &self.id);
        match coordinator.call(&heartbeat, PATIENCE) {
            Ok(0) => {
                self.last_heard = Instant::now();
                Membership::Kept
            }
            Ok(code) if effect(code) == Effect::Refused => {
                self.refused(code);
                Membership::Lost
            }
            other => {
                coordinator.look_again(&other.map_or_else(Error::from, error));
                back_off();
                Membership::Kept
            }
        }
    }

    fn refused(&mut self, code: ErrorCode) {
        if code == UNKNOWN_MEMBER_ID {
            self.id.clear();
        }
    }

    fn leave(&self) -> Request<ErrorCode> {
        requests::leave_group(&self.group, &self.id)
    }

    fn forget(&mut self) {
        self.id.clear();
    }

    fn session(&self) -> Duration {
        Duration::from_nanos(self.session)
    }
}
