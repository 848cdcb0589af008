//! The members of all share groups, as every broker knows them from their registers.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;

use straum_engine::Engine;
use uuid::Uuid;

use super::member::MemberInfo;
use super::multipart_values;
use super::share::stored_topic_ids;
use super::stored::{ASSIGNMENT_SUFFIX, GroupType, Reader, group_register};
use crate::metadata::registers::GROUP_PREFIX;

/// The topics that the members with one principal and client id consume. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueTopics {
    member_counts: Arc<HashMap<Uuid, usize>>,
}

impl QueueTopics {
    pub(crate) fn contains(&self, topic: Uuid) -> bool {
        self.member_counts.contains_key(&topic)
    }
}

/// A member. Its ids are hashed, because they may be long.
#[derive(Debug)]
struct IndexedMember {
    /// The hash of the group's register and the member id.
    id_hash: u64,
    /// The hash of the principal and the client id.
    client_hash: u64,
    topics: Box<[Uuid]>,
}

/// An index of the registers of share groups.
#[derive(Debug, Default)]
pub(crate) struct ShareMembers {
    by_register: HashMap<Box<str>, IndexedMember>,
    by_client: HashMap<u64, QueueTopics>,
    /// The number of members with each [`IndexedMember::id_hash`]. A member that rejoins gets a
    /// new register, which may be applied before the removal of its old one.
    id_counts: HashMap<u64, usize>,
    hasher: RandomState,
}

impl ShareMembers {
    pub(crate) fn load(engine: &Engine) -> Self {
        let mut members = Self::default();
        for (register, ..) in engine.registers(GROUP_PREFIX) {
            members.update(engine, register);
        }
        members
    }

    /// Takes over the engine's current value of a register, if it belongs to a member.
    pub(crate) fn update(&mut self, engine: &Engine, register: &str) {
        if !register.starts_with(GROUP_PREFIX) {
            return;
        }
        let register = register.strip_suffix(ASSIGNMENT_SUFFIX).unwrap_or(register);
        if let Some(previous) = self.by_register.remove(register) {
            self.uncount(&previous);
        }
        if let Some(member) = self.read_member(engine, register) {
            self.count(&member);
            self.by_register.insert(register.into(), member);
        }
    }

    /// Returns `None` for any register but that of a share group's member. A malformed register
    /// stops the group's coordinator.
    fn read_member(&self, engine: &Engine, register: &str) -> Option<IndexedMember> {
        let (group_register, _serial) = register.rsplit_once('/')?;
        let (_, group) = engine.register(group_register)?;
        GroupType::decode(&mut Reader(group)).filter(|kind| *kind == GroupType::Share)?;
        let info = MemberInfo::decode(&multipart_values::read(engine, register)?)?;
        let assignment = multipart_values::read(engine, &format!("{register}{ASSIGNMENT_SUFFIX}"))?;
        Some(IndexedMember {
            id_hash: self.hash(group_register, &info.id),
            client_hash: self.hash(&info.client.principal, &info.client.id),
            topics: stored_topic_ids(&assignment, &info)?,
        })
    }

    fn hash(&self, scope: &str, id: &str) -> u64 {
        self.hasher.hash_one((scope, id))
    }

    fn count(&mut self, member: &IndexedMember) {
        *self.id_counts.entry(member.id_hash).or_default() += 1;
        for topic in &member.topics {
            let client = self.by_client.entry(member.client_hash).or_default();
            *Arc::make_mut(&mut client.member_counts).entry(*topic).or_default() += 1;
        }
    }

    fn uncount(&mut self, member: &IndexedMember) {
        decrement(&mut self.id_counts, &member.id_hash);
        let Some(client) = self.by_client.get_mut(&member.client_hash) else { return };
        for topic in &member.topics {
            decrement(Arc::make_mut(&mut client.member_counts), topic);
        }
        if client.member_counts.is_empty() {
            self.by_client.remove(&member.client_hash);
        }
    }

    /// Returns whether a share group has this member.
    pub(crate) fn contains(&self, group: &str, member: &str) -> bool {
        self.id_counts.contains_key(&self.hash(&group_register(group), member))
    }

    /// Returns the topics that clients with this principal and id consume in share groups.
    pub(crate) fn queue_topics(&self, principal: &str, client_id: &str) -> QueueTopics {
        self.by_client.get(&self.hash(principal, client_id)).cloned().unwrap_or_default()
    }
}

/// Decrements a count, and removes it at zero.
fn decrement<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) {
    let Some(count) = counts.get_mut(key) else { unreachable!("the key was counted") };
    *count -= 1;
    if *count == 0 {
        counts.remove(key);
    }
}
