//! A member of a consumer group, and its subscription.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use regex::bytes::Regex;

use super::by_topic;
use crate::groups::assignor::{Assignor, Partition, PartitionCounts};
use crate::groups::member::MemberInfo;
use crate::groups::own;
use crate::groups::stored::{StoredMember, StoredSubscription, text};
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::patterns;
use crate::protocol::batch::Refusal;

/// A member. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) info: MemberInfo,
    pub(super) rack_id: Option<StrBytes>,
    pub(super) topic_names: BTreeSet<TopicName>,
    pub(super) pattern: Option<Pattern>,
    pub(super) assignor: Option<Assignor>,
    /// The epoch of the group that the member has reached.
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    /// The partitions that the member may consume, and those that it must give up but may still own.
    pub(super) assigned: BTreeSet<Partition>,
    pub(super) revoked: BTreeSet<Partition>,
    /// The epochs in which the member got its assigned partitions.
    pub(super) assigned_since: BTreeMap<Partition, i32>,
    /// The partitions that the member is to have in the end.
    pub(super) target: BTreeSet<Partition>,
    pub(super) last_seen_ms: u64,
    /// The deadline for giving up the revoked partitions.
    pub(super) revoke_by_ms: Option<u64>,
    /// Whether a static member has left for a while.
    pub(super) is_away: bool,
    /// Whether the member has changed since its register was written.
    pub(super) is_unsaved: bool,
}

/// A regular expression for the names of topics.
#[derive(Clone, Debug)]
pub(super) struct Pattern {
    pub(super) text: StrBytes,
    regex: Regex,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Pattern {
    pub(super) fn new(text: &StrBytes) -> Result<Self, Refusal> {
        let regex = patterns::compile(text);
        let regex = regex.map_err(|reason| (ResponseError::InvalidRegularExpression, reason))?;
        Ok(Self { text: own(text), regex })
    }
}

impl Member {
    /// The member in a register. `pattern` compiles its pattern, if it has one.
    pub(super) fn restore(
        stored: &StoredMember,
        pattern: impl FnOnce(&str) -> Option<Pattern>,
        now_ms: u64,
    ) -> (StrBytes, Self) {
        let it = stored.subscription.clone().unwrap_or_default();
        let assigned_since = it.assigned.into_iter().flat_map(|(topic, partitions)| {
            partitions.into_iter().map(move |(number, since)| ((topic, number), since))
        });
        let assigned_since: BTreeMap<_, _> = assigned_since.collect();
        let assigned: BTreeSet<_> = assigned_since.keys().copied().collect();
        let revoked = it.revoked.into_iter().flat_map(|(topic, partitions)| {
            partitions.into_iter().map(move |number| (topic, number))
        });
        let revoked: BTreeSet<_> = revoked.collect();
        let member = Self {
            info: MemberInfo::restore(stored),
            rack_id: it.rack_id.as_deref().map(text),
            topic_names: it.names.iter().map(|name| TopicName(text(name))).collect(),
            pattern: it.pattern.and_then(|text| pattern(&text)),
            assignor: it.assignor.and_then(|name| Assignor::of(&name)),
            epoch: it.epoch,
            previous_epoch: it.previous_epoch,
            target: assigned.clone(),
            assigned,
            revoke_by_ms: (!revoked.is_empty()).then_some(now_ms + stored.rebalance_timeout_ms),
            revoked,
            is_away: it.is_away,
            assigned_since,
            last_seen_ms: now_ms,
            is_unsaved: false,
        };
        (text(&stored.id), member)
    }

    /// The member as its register holds it, if it has changed since the last call.
    pub(super) fn take_unsaved(&mut self, id: &StrBytes) -> Option<(StrBytes, StoredMember)> {
        std::mem::take(&mut self.is_unsaved).then(|| {
            let subscription = Some(self.stored_subscription());
            (id.clone(), StoredMember { subscription, ..self.info.stored(id) })
        })
    }

    fn stored_subscription(&self) -> StoredSubscription {
        let with_epochs = |topic, numbers: Vec<i32>| {
            let since = |number| self.assigned_since.get(&(topic, number)).copied();
            let with_epoch = |number| (number, since(number).unwrap_or(self.epoch));
            (topic, numbers.into_iter().map(with_epoch).collect())
        };
        StoredSubscription {
            rack_id: self.rack_id.as_ref().map(ToString::to_string),
            names: self.topic_names.iter().map(|name| name.to_string()).collect(),
            pattern: self.pattern.as_ref().map(|pattern| pattern.text.to_string()),
            assignor: self.assignor.map(|assignor| assignor.name().to_owned()),
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            assigned: by_topic(&self.assigned, with_epochs),
            revoked: by_topic(&self.revoked, |topic, numbers| (topic, numbers)),
            is_away: self.is_away,
        }
    }

    /// Whether the member speaks the classic protocol.
    pub(super) fn is_classic(&self) -> bool {
        !self.info.protocols.is_empty()
    }

    pub(super) fn subscribed_topics(&self, image: &MetadataImage) -> PartitionCounts {
        let user = self.info.client.user();
        let may_see =
            |name: &str| image.acls().may(user, Operation::Describe, Resource::Topic(name));
        let names = self.topic_names.iter().filter(|name| may_see(name));
        let by_name = names.filter_map(|name| image.topic(name));
        // Only a member with a pattern looks at every topic.
        let by_pattern = self.pattern.iter().flat_map(|pattern| {
            let matching =
                image.topics_from("").filter(|topic| pattern.regex.is_match(topic.name.as_bytes()));
            matching.filter(|topic| may_see(&topic.name))
        });
        by_name.chain(by_pattern).map(|topic| (topic.id, topic.partition_count())).collect()
    }

    /// Copies the subscription in a request. Returns whether it has changed.
    pub(super) fn update(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        pattern: Option<Pattern>,
    ) -> bool {
        let mut has_changed = false;
        if let Some(names) = &request.subscribed_topic_names {
            let names: BTreeSet<_> = names.iter().map(|name| TopicName(own(name))).collect();
            has_changed |= names != self.topic_names;
            self.topic_names = names;
        }
        if let Some(pattern) = pattern {
            let pattern = Some(pattern).filter(|pattern| !pattern.text.is_empty());
            has_changed |= pattern != self.pattern;
            self.pattern = pattern;
        }
        if let Some(name) = &request.server_assignor {
            has_changed |= Assignor::of(name) != self.assignor;
            self.assignor = Assignor::of(name);
        }
        if let Ok(timeout_ms) = u64::try_from(request.rebalance_timeout_ms) {
            self.info.rebalance_timeout_ms = timeout_ms;
        }
        has_changed
    }

    /// The time at which the member is removed if nothing is heard of it, or it does not give up the revoked partitions.
    pub(super) fn expires_at_ms(&self) -> u64 {
        let session_ms = self.last_seen_ms + self.info.session_timeout_ms;
        self.revoke_by_ms.map_or(session_ms, |revoke_by_ms| session_ms.min(revoke_by_ms))
    }

    /// The partitions that no other member can get yet.
    pub(super) fn held_partitions(&self) -> impl Iterator<Item = &Partition> {
        self.assigned.iter().chain(&self.revoked)
    }

    pub(super) fn has_reached_target(&self, epoch: i32) -> bool {
        self.epoch == epoch && self.revoked.is_empty() && self.assigned == self.target
    }

    /// Brings the member closer to its target. It first gives up partitions, of which `owned` tells if the client reports them.
    /// Then it gets new ones, except those that other members hold.
    pub(super) fn reconcile(
        &mut self,
        epoch: i32,
        owned: Option<&BTreeSet<Partition>>,
        held_by_others: &BTreeSet<Partition>,
        now_ms: u64,
    ) {
        let may_own =
            |lost: &BTreeSet<Partition>| owned.is_none_or(|owned| !owned.is_disjoint(lost));
        if !self.revoked.is_empty() && may_own(&self.revoked) {
            return;
        }
        self.revoked.clear();
        self.revoke_by_ms = None;
        let lost: BTreeSet<_> = self.assigned.difference(&self.target).copied().collect();
        self.assigned.retain(|partition| self.target.contains(partition));
        if !lost.is_empty() && may_own(&lost) {
            self.revoked = lost;
            self.revoke_by_ms = Some(now_ms + self.info.rebalance_timeout_ms);
            return;
        }
        self.assigned.extend(self.target.difference(held_by_others));
        if self.epoch != epoch {
            self.previous_epoch = std::mem::replace(&mut self.epoch, epoch);
        }
        self.assigned_since.retain(|partition, _| self.assigned.contains(partition));
        for partition in &self.assigned {
            self.assigned_since.entry(*partition).or_insert(epoch);
        }
    }
}
