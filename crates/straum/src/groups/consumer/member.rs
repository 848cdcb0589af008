//! A member of a consumer group, and its subscription.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use regex::bytes::Regex;

use super::group_by_topic;
use crate::groups::assignor::{Assignor, PartitionCounts, PartitionId};
use crate::groups::copy_str;
use crate::groups::member::MemberInfo;
use crate::groups::stored::{StoredMember, StoredSubscription, to_str_bytes};
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::image::MetadataImage;
use crate::metadata::patterns;
use crate::protocol::batch::StaticApiError;

/// A member of a consumer group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ConsumerMember {
    pub(super) info: MemberInfo,
    pub(super) rack_id: Option<StrBytes>,
    pub(super) topic_names: BTreeSet<TopicName>,
    pub(super) pattern: Option<TopicPattern>,
    pub(super) assignor: Option<Assignor>,
    /// The member epoch: the group epoch that the member has reached.
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    /// The partitions that the member may consume.
    pub(super) assigned: BTreeSet<PartitionId>,
    /// The partitions that the member must revoke but may still own.
    pub(super) pending_revocation: BTreeSet<PartitionId>,
    /// The epoch in which each partition was assigned.
    pub(super) assignment_epochs: BTreeMap<PartitionId, i32>,
    /// The member's target assignment.
    pub(super) target: BTreeSet<PartitionId>,
    pub(super) last_seen_ms: u64,
    /// The deadline for revoking partitions.
    pub(super) revocation_deadline_ms: Option<u64>,
    /// Whether a static member has left temporarily.
    pub(super) has_left_temporarily: bool,
    /// Whether the member has changed since its register was written.
    pub(super) is_unsaved: bool,
}

/// A regular expression that selects topics by name.
#[derive(Clone, Debug)]
pub(super) struct TopicPattern {
    pub(super) text: StrBytes,
    regex: Regex,
}

impl PartialEq for TopicPattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl TopicPattern {
    pub(super) fn new(text: &StrBytes) -> Result<Self, StaticApiError> {
        let regex = patterns::compile(text);
        let regex = regex.map_err(|reason| (ResponseError::InvalidRegularExpression, reason))?;
        Ok(Self { text: copy_str(text), regex })
    }
}

impl ConsumerMember {
    /// Restores a member from its register. `pattern` compiles its topic pattern, if it has one.
    pub(super) fn restore(
        stored: &StoredMember,
        pattern: impl FnOnce(&str) -> Option<TopicPattern>,
        now_ms: u64,
    ) -> (StrBytes, Self) {
        let subscription = stored.subscription.clone().unwrap_or_default();
        let assigned_since = subscription.assigned.into_iter().flat_map(|(topic, partitions)| {
            partitions.into_iter().map(move |(number, since)| ((topic, number), since))
        });
        let assignment_epochs: BTreeMap<_, _> = assigned_since.collect();
        let assigned: BTreeSet<_> = assignment_epochs.keys().copied().collect();
        let revoked = subscription.revoked.into_iter().flat_map(|(topic, partitions)| {
            partitions.into_iter().map(move |number| (topic, number))
        });
        let pending_revocation: BTreeSet<_> = revoked.collect();
        let member = Self {
            info: MemberInfo::restore(stored),
            rack_id: subscription.rack_id.as_deref().map(to_str_bytes),
            topic_names: subscription
                .names
                .iter()
                .map(|name| TopicName(to_str_bytes(name)))
                .collect(),
            pattern: subscription.pattern.and_then(|text| pattern(&text)),
            assignor: subscription.assignor.and_then(|name| Assignor::from_name(&name)),
            epoch: subscription.epoch,
            previous_epoch: subscription.previous_epoch,
            target: assigned.clone(),
            assigned,
            revocation_deadline_ms: (!pending_revocation.is_empty())
                .then_some(now_ms + stored.rebalance_timeout_ms),
            pending_revocation,
            has_left_temporarily: subscription.has_left_temporarily,
            assignment_epochs,
            last_seen_ms: now_ms,
            is_unsaved: false,
        };
        (to_str_bytes(&stored.id), member)
    }

    /// Returns the member in its stored form, if it has changed since the last call.
    pub(super) fn take_unsaved(&mut self, id: &StrBytes) -> Option<(StrBytes, StoredMember)> {
        std::mem::take(&mut self.is_unsaved).then(|| {
            let subscription = Some(self.stored_subscription());
            (id.clone(), StoredMember { subscription, ..self.info.to_stored(id) })
        })
    }

    fn stored_subscription(&self) -> StoredSubscription {
        let with_epochs = |topic, numbers: Vec<i32>| {
            let since = |number| self.assignment_epochs.get(&(topic, number)).copied();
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
            assigned: group_by_topic(&self.assigned, with_epochs),
            revoked: group_by_topic(&self.pending_revocation, |topic, numbers| (topic, numbers)),
            has_left_temporarily: self.has_left_temporarily,
        }
    }

    /// Returns whether the member uses the classic protocol.
    pub(super) fn is_classic(&self) -> bool {
        !self.info.protocols.is_empty()
    }

    pub(super) fn subscribed_topics(&self, image: &MetadataImage) -> PartitionCounts {
        let user = self.info.client.identity();
        let can_describe = |name: &str| {
            image.acls().is_authorized(user, Operation::Describe, Resource::Topic(name))
        };
        let names = self.topic_names.iter().filter(|name| can_describe(name));
        let by_name = names.filter_map(|name| image.topic(name));
        // Only a member with a pattern scans all topics.
        let by_pattern = self.pattern.iter().flat_map(|pattern| {
            let matching =
                image.topics_from("").filter(|topic| pattern.regex.is_match(topic.name.as_bytes()));
            matching.filter(|topic| can_describe(&topic.name))
        });
        by_name.chain(by_pattern).map(|topic| (topic.id, topic.partition_count())).collect()
    }

    /// Updates the subscription from a request. Returns whether it has changed.
    pub(super) fn update(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        pattern: Option<TopicPattern>,
    ) -> bool {
        let mut has_changed = false;
        if let Some(names) = &request.subscribed_topic_names {
            let names: BTreeSet<_> = names.iter().map(|name| TopicName(copy_str(name))).collect();
            has_changed |= names != self.topic_names;
            self.topic_names = names;
        }
        if let Some(pattern) = pattern {
            let pattern = Some(pattern).filter(|pattern| !pattern.text.is_empty());
            has_changed |= pattern != self.pattern;
            self.pattern = pattern;
        }
        if let Some(name) = &request.server_assignor {
            has_changed |= Assignor::from_name(name) != self.assignor;
            self.assignor = Assignor::from_name(name);
        }
        if let Ok(timeout_ms) = u64::try_from(request.rebalance_timeout_ms) {
            self.info.rebalance_timeout_ms = timeout_ms;
        }
        has_changed
    }

    /// Returns when the member expires, unless it heartbeats and revokes its partitions in time.
    pub(super) fn expires_at_ms(&self) -> u64 {
        let session_ms = self.last_seen_ms + self.info.session_timeout_ms;
        self.revocation_deadline_ms.map_or(session_ms, |deadline_ms| session_ms.min(deadline_ms))
    }

    /// Returns the partitions that cannot be assigned to another member yet.
    pub(super) fn held_partitions(&self) -> impl Iterator<Item = &PartitionId> {
        self.assigned.iter().chain(&self.pending_revocation)
    }

    pub(super) fn has_reached_target(&self, epoch: i32) -> bool {
        self.epoch == epoch && self.pending_revocation.is_empty() && self.assigned == self.target
    }

    /// Moves the member toward its target assignment. It first revokes partitions, which the client
    /// confirms by reporting `owned`. Then it receives new partitions, except those that other
    /// members still hold.
    pub(super) fn reconcile(
        &mut self,
        epoch: i32,
        owned: Option<&BTreeSet<PartitionId>>,
        held_by_others: &BTreeSet<PartitionId>,
        now_ms: u64,
    ) {
        let may_own =
            |lost: &BTreeSet<PartitionId>| owned.is_none_or(|owned| !owned.is_disjoint(lost));
        if !self.pending_revocation.is_empty() && may_own(&self.pending_revocation) {
            return;
        }
        self.pending_revocation.clear();
        self.revocation_deadline_ms = None;
        let lost: BTreeSet<_> = self.assigned.difference(&self.target).copied().collect();
        self.assigned.retain(|partition| self.target.contains(partition));
        if !lost.is_empty() && may_own(&lost) {
            self.pending_revocation = lost;
            self.revocation_deadline_ms = Some(now_ms + self.info.rebalance_timeout_ms);
            return;
        }
        self.assigned.extend(self.target.difference(held_by_others));
        if self.epoch != epoch {
            self.previous_epoch = std::mem::replace(&mut self.epoch, epoch);
        }
        self.assignment_epochs.retain(|partition, _| self.assigned.contains(partition));
        for partition in &self.assigned {
            self.assignment_epochs.entry(*partition).or_insert(epoch);
        }
    }
}
