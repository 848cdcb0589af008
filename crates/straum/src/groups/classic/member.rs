//! A member of a classic group.

use std::collections::BTreeSet;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use tokio::sync::oneshot;

use crate::groups::member::MemberInfo;
use crate::groups::stored::{StoredMember, from_base64, to_base64, to_str_bytes};
use crate::groups::{ClientInfo, consumer_protocol, copy_str};

/// A member of a classic group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ClassicMember {
    pub(super) info: MemberInfo,
    pub(super) assignment: Bytes,
    pub(super) last_seen_ms: u64,
    /// The deadline for `SyncGroup` after the member has joined.
    pub(super) sync_deadline_ms: Option<u64>,
    /// Whether the member has been part of a generation.
    pub(super) had_generation: bool,
    /// Whether the member has changed since its register was written.
    pub(super) is_unsaved: bool,
    /// The sender of the pending `JoinGroup` response.
    pub(super) awaiting_join: Option<oneshot::Sender<JoinGroupResponse>>,
    /// The sender of the pending `SyncGroup` response.
    pub(super) awaiting_sync: Option<oneshot::Sender<SyncGroupResponse>>,
}

fn is_waiting<T>(sender: Option<&oneshot::Sender<T>>) -> bool {
    sender.is_some_and(|sender| !sender.is_closed())
}

impl ClassicMember {
    pub(super) fn restore(stored: &StoredMember, now_ms: u64) -> (StrBytes, Self) {
        let member = Self {
            info: MemberInfo::restore(stored),
            assignment: from_base64(&stored.assignment),
            last_seen_ms: now_ms,
            had_generation: true,
            ..Self::default()
        };
        (to_str_bytes(&stored.id), member)
    }

    /// Returns the member in its stored form, if it has changed since the last call.
    pub(super) fn take_unsaved(&mut self, id: &StrBytes) -> Option<(StrBytes, StoredMember)> {
        std::mem::take(&mut self.is_unsaved).then(|| {
            let assignment = to_base64(&self.assignment);
            (id.clone(), StoredMember { assignment, ..self.info.to_stored(id) })
        })
    }

    /// Updates the member from a `JoinGroup` request. Returns whether its protocols have changed.
    pub(super) fn update(
        &mut self,
        request: &JoinGroupRequest,
        client: ClientInfo,
        now_ms: u64,
    ) -> bool {
        let previous_protocols = std::mem::take(&mut self.info.protocols);
        self.info.update(request, client);
        self.info.instance_id = request.group_instance_id.as_ref().map(copy_str);
        self.last_seen_ms = now_ms;
        previous_protocols != self.info.protocols
    }

    /// Returns when the member expires without a heartbeat. A member that is waiting for a response
    /// does not expire.
    pub(super) fn expires_at_ms(&self) -> u64 {
        if is_waiting(self.awaiting_join.as_ref()) || is_waiting(self.awaiting_sync.as_ref()) {
            return u64::MAX;
        }
        let session_ms = self.last_seen_ms + self.info.session_timeout_ms;
        self.sync_deadline_ms.map_or(session_ms, |deadline_ms| session_ms.min(deadline_ms))
    }

    /// Fails the pending `JoinGroup` and `SyncGroup` requests.
    pub(super) fn fail_pending_requests(&mut self, error: ResponseError) {
        if let Some(sender) = self.awaiting_join.take() {
            sender.send(JoinGroupResponse::default().with_error_code(error.code())).ok();
        }
        if let Some(sender) = self.awaiting_sync.take() {
            sender.send(SyncGroupResponse::default().with_error_code(error.code())).ok();
        }
    }

    pub(super) fn metadata(&self, protocol: &StrBytes) -> Bytes {
        let found = self.info.protocols.iter().find(|supported| supported.name == *protocol);
        found.map_or_else(Bytes::new, |supported| supported.metadata.clone())
    }

    /// Returns whether the member joined with a partition that the leader has since reassigned. The
    /// member must rejoin without it, so that the new owner can receive it (KIP-429).
    pub(super) fn has_lost_partitions(&self, protocol: &StrBytes) -> bool {
        let Some(subscription) = consumer_protocol::decode_subscription(&self.metadata(protocol))
        else {
            return false;
        };
        let flatten = |(topic, partitions): (TopicName, Vec<i32>)| {
            partitions.into_iter().map(move |partition| (topic.clone(), partition))
        };
        let assigned = consumer_protocol::assigned_partitions(&self.assignment);
        let retained: BTreeSet<_> = assigned.into_iter().flat_map(flatten).collect();
        let owned =
            subscription.owned_partitions.into_iter().map(|entry| (entry.topic, entry.partitions));
        owned.flat_map(flatten).any(|partition| !retained.contains(&partition))
    }

    pub(super) fn supports_protocol(&self, protocol: &StrBytes) -> bool {
        self.info.protocols.iter().any(|supported| supported.name == *protocol)
    }
}
