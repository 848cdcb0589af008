//! A member of a classic group.

use std::collections::BTreeSet;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use tokio::sync::oneshot;

use crate::groups::member::MemberInfo;
use crate::groups::stored::{StoredMember, from_base64, text, to_base64};
use crate::groups::{ClientInfo, metadata, own};

/// A member. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) info: MemberInfo,
    pub(super) assignment: Bytes,
    pub(super) last_seen_ms: u64,
    /// The deadline for `SyncGroup` after the member has joined.
    pub(super) sync_by_ms: Option<u64>,
    /// Whether the member has been part of a generation.
    pub(super) had_generation: bool,
    /// Whether the member has changed since its register was written.
    pub(super) is_unsaved: bool,
    /// The client that waits for its response to `JoinGroup`.
    pub(super) joining: Option<oneshot::Sender<JoinGroupResponse>>,
    /// The client that waits for its response to `SyncGroup`.
    pub(super) syncing: Option<oneshot::Sender<SyncGroupResponse>>,
}

fn is_waiting<T>(client: Option<&oneshot::Sender<T>>) -> bool {
    client.is_some_and(|client| !client.is_closed())
}

impl Member {
    pub(super) fn restore(stored: &StoredMember, now_ms: u64) -> (StrBytes, Self) {
        let member = Self {
            info: MemberInfo::restore(stored),
            assignment: from_base64(&stored.assignment),
            last_seen_ms: now_ms,
            had_generation: true,
            ..Self::default()
        };
        (text(&stored.id), member)
    }

    /// The member as its register holds it, if it has changed since the last call.
    pub(super) fn take_unsaved(&mut self, id: &StrBytes) -> Option<(StrBytes, StoredMember)> {
        std::mem::take(&mut self.is_unsaved).then(|| {
            let assignment = to_base64(&self.assignment);
            (id.clone(), StoredMember { assignment, ..self.info.stored(id) })
        })
    }

    /// Copies the facts in a request to join. Returns whether the protocols have changed.
    pub(super) fn update(
        &mut self,
        request: &JoinGroupRequest,
        client: ClientInfo,
        now_ms: u64,
    ) -> bool {
        let before = std::mem::take(&mut self.info.protocols);
        self.info.update(request, client);
        self.info.instance_id = request.group_instance_id.as_ref().map(own);
        self.last_seen_ms = now_ms;
        before != self.info.protocols
    }

    /// The time at which the member is removed if nothing is heard of it. A member that waits for a response does not expire.
    pub(super) fn expires_at_ms(&self) -> u64 {
        if is_waiting(self.joining.as_ref()) || is_waiting(self.syncing.as_ref()) {
            return u64::MAX;
        }
        let session_ms = self.last_seen_ms + self.info.session_timeout_ms;
        self.sync_by_ms.map_or(session_ms, |sync_by_ms| session_ms.min(sync_by_ms))
    }

    /// Answers the requests that wait with an error.
    pub(super) fn refuse(&mut self, error: ResponseError) {
        if let Some(joining) = self.joining.take() {
            joining.send(JoinGroupResponse::default().with_error_code(error.code())).ok();
        }
        if let Some(syncing) = self.syncing.take() {
            syncing.send(SyncGroupResponse::default().with_error_code(error.code())).ok();
        }
    }

    pub(super) fn metadata(&self, protocol: &StrBytes) -> Bytes {
        let known = self.info.protocols.iter().find(|known| known.name == *protocol);
        known.map_or_else(Bytes::new, |known| known.metadata.clone())
    }

    /// Whether the member joined with a partition that the leader has since given to another one. The member must join again
    /// without that partition, so that the next owner can get it (KIP-429).
    pub(super) fn has_lost_partitions(&self, protocol: &StrBytes) -> bool {
        let Some(joined) = metadata::subscription(&self.metadata(protocol)) else { return false };
        let each = |(topic, partitions): (TopicName, Vec<i32>)| {
            partitions.into_iter().map(move |partition| (topic.clone(), partition))
        };
        let assigned = metadata::assigned_partitions(&self.assignment);
        let kept: BTreeSet<_> = assigned.into_iter().flat_map(each).collect();
        let owned = joined.owned_partitions.into_iter().map(|it| (it.topic, it.partitions));
        owned.flat_map(each).any(|partition| !kept.contains(&partition))
    }

    pub(super) fn supports(&self, protocol: &StrBytes) -> bool {
        self.info.protocols.iter().any(|known| known.name == *protocol)
    }
}
