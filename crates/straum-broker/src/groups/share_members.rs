//! The members of all share groups, as every broker knows them from their registers, and the
//! *home broker* of each.
//!
//! A share consumer is assigned all partitions, and fetches from each of their leaders. With several
//! leaders, it takes jobs from all of them at once, or waits at those that have none. `Metadata`
//! therefore names one leader to it for all partitions of its topics: its home broker. That is the
//! ordinary leader of the first partition of one of these topics, the *anchor*. Consumers with the
//! same topics share a home broker, so their acquisitions do not race between brokers.
//!
//! A `Metadata` request names no group, so the consumer is recognized by its principal and client
//! id. Its address would not do, because a load balancer may give each connection another one.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::iter;
use std::sync::Arc;

use straum_engine::Engine;
use uuid::Uuid;

use super::member::MemberInfo;
use super::multipart_values;
use super::share::stored_topic_ids;
use super::stored::{ASSIGNMENT_SUFFIX, GroupType, Reader, group_register};
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::{Node, leader};
use crate::metadata::registers::GROUP_PREFIX;

/// The anchor of each topic that a client consumes in a share group, by topic id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Anchors(Arc<HashMap<Uuid, Uuid>>);

impl Anchors {
    /// Gives the topics of each subscription one anchor: that with the lowest id. Subscriptions
    /// that overlap get the same anchor, since a topic can have only one.
    fn of<'a>(subscriptions: impl Iterator<Item = &'a [Uuid]>) -> Self {
        let find_root = |parents: &HashMap<Uuid, Uuid>, topic: Uuid| {
            let parent_of = |child: &Uuid| parents.get(child).copied().filter(|id| id != child);
            iter::successors(Some(topic), parent_of).last().unwrap_or(topic)
        };
        let mut parents = HashMap::new();
        for topics in subscriptions {
            let roots: Vec<_> = topics.iter().map(|topic| find_root(&parents, *topic)).collect();
            let Some(&lowest) = roots.iter().min() else { continue };
            parents.extend(roots.iter().chain(topics).map(|topic| (*topic, lowest)));
        }
        let anchors = parents.keys().map(|topic| (*topic, find_root(&parents, *topic)));
        Self(Arc::new(anchors.collect()))
    }

    /// Returns the node id of the client's home broker for a topic, or `None` if the topic has its
    /// ordinary leaders for this client.
    pub(crate) fn home_broker(
        &self,
        topic: Uuid,
        image: &MetadataImage,
        nodes: &[Node],
    ) -> Option<i32> {
        let anchor = self.0.get(&topic).filter(|_| image.cluster_version().has_home_brokers())?;
        leader(nodes, image.topic_by_id(*anchor)?, 0)
    }
}

/// A member. Its ids are hashed, because they may be long.
#[derive(Debug)]
struct IndexedMember {
    /// The hash of the group's register and the member id.
    id_hash: u64,
    /// The hash of the principal and the client id.
    client_hash: u64,
    topics: Arc<[Uuid]>,
}

/// The members that have the same principal and client id.
#[derive(Debug, Default)]
struct ClientMembers {
    /// The number of members, by their topics.
    subscriptions: HashMap<Arc<[Uuid]>, usize>,
    /// Computed on first use.
    anchors: OnceCell<Anchors>,
}

/// An index of the registers of share groups.
#[derive(Debug, Default)]
pub(crate) struct ShareMembers {
    by_register: HashMap<Box<str>, IndexedMember>,
    by_client: HashMap<u64, ClientMembers>,
    /// The number of members with each [`IndexedMember::id_hash`]. It is 2 only within an update.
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
        // Counting the new value first preserves the anchors if the topics are the same.
        let previous = match self.read_member(engine, register) {
            Some(member) => {
                self.count(&member);
                self.by_register.insert(register.into(), member)
            }
            None => self.by_register.remove(register),
        };
        if let Some(previous) = previous {
            self.uncount(&previous);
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
        let client = self.by_client.entry(member.client_hash).or_default();
        let count = client.subscriptions.entry(Arc::clone(&member.topics)).or_default();
        *count += 1;
        if *count == 1 {
            client.anchors.take();
        }
    }

    fn uncount(&mut self, member: &IndexedMember) {
        decrement(&mut self.id_counts, &member.id_hash);
        let client = self.by_client.get_mut(&member.client_hash).expect("the member was counted");
        if decrement(&mut client.subscriptions, &member.topics) == 0 {
            client.anchors.take();
        }
        if client.subscriptions.is_empty() {
            self.by_client.remove(&member.client_hash);
        }
    }

    /// Returns whether a share group has this member.
    pub(crate) fn contains(&self, group: &str, member: &str) -> bool {
        self.id_counts.contains_key(&self.hash(&group_register(group), member))
    }

    /// Returns the anchors of a client. There are none unless it is a member of a share group.
    pub(crate) fn anchors(&self, principal: &str, client_id: &str) -> Anchors {
        let Some(client) = self.by_client.get(&self.hash(principal, client_id)) else {
            return Anchors::default();
        };
        let subscriptions = client.subscriptions.keys().map(|topics| &**topics);
        client.anchors.get_or_init(|| Anchors::of(subscriptions)).clone()
    }
}

/// Decrements a count, removes it at zero, and returns it.
fn decrement<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) -> usize {
    let count = counts.get_mut(key).expect("the key was counted");
    *count -= 1;
    let remaining = *count;
    if remaining == 0 {
        counts.remove(key);
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_subscriptions_share_an_anchor_in_any_order() {
        let mut subscriptions =
            [[1, 2], [3, 4], [2, 4], [5, 6]].map(|ids| ids.map(Uuid::from_u128));
        for seed in 0..20 {
            fastrand::Rng::with_seed(seed).shuffle(&mut subscriptions);
            let Anchors(anchors) = Anchors::of(subscriptions.iter().map(|topics| &topics[..]));
            let anchor_of = |id| anchors[&Uuid::from_u128(id)].as_u128();
            assert_eq!([1, 2, 3, 4, 5, 6].map(anchor_of), [1, 1, 1, 1, 5, 5]);
        }
    }
}
