//! The facts about a member that do not depend on the protocol of its group.

use bytes::Bytes;
use kafka_protocol::messages::JoinGroupRequest;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::protocol::StrBytes;

use super::stored::{StoredMember, from_base64, text, to_base64};
use super::{ClientInfo, own};

/// The facts about a member that both kinds of groups know.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberInfo {
    /// The name that a static member keeps over its restarts (KIP-345).
    pub(super) instance_id: Option<StrBytes>,
    pub(super) client: ClientInfo,
    pub(super) session_timeout_ms: u64,
    pub(super) rebalance_timeout_ms: u64,
    /// The assignment protocols that a classic member supports, the preferred one first. Other members have none.
    pub(super) protocols: Vec<JoinGroupRequestProtocol>,
}

impl MemberInfo {
    pub(super) fn restore(stored: &StoredMember) -> Self {
        let protocol = |(name, metadata): &(String, String)| {
            let protocol = JoinGroupRequestProtocol::default().with_name(text(name));
            protocol.with_metadata(from_base64(metadata))
        };
        Self {
            instance_id: stored.instance_id.as_deref().map(text),
            client: ClientInfo {
                id: text(&stored.client_id),
                host: text(&stored.client_host),
                principal: text(&stored.principal),
            },
            session_timeout_ms: stored.session_ms,
            rebalance_timeout_ms: stored.rebalance_timeout_ms,
            protocols: stored.protocols.iter().map(protocol).collect(),
        }
    }

    pub(super) fn stored(&self, id: &StrBytes) -> StoredMember {
        let protocols = self.protocols.iter();
        StoredMember {
            id: id.to_string(),
            instance_id: self.instance_id.as_ref().map(ToString::to_string),
            client_id: self.client.id.to_string(),
            client_host: self.client.host.to_string(),
            principal: self.client.principal.to_string(),
            session_ms: self.session_timeout_ms,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            protocols: protocols.map(|it| (it.name.to_string(), to_base64(&it.metadata))).collect(),
            ..StoredMember::default()
        }
    }

    /// Copies all but the instance id from a request.
    pub(super) fn update(&mut self, request: &JoinGroupRequest, client: ClientInfo) {
        let protocol = |protocol: &JoinGroupRequestProtocol| {
            JoinGroupRequestProtocol::default()
                .with_name(own(&protocol.name))
                .with_metadata(Bytes::copy_from_slice(&protocol.metadata))
        };
        self.client = client;
        self.session_timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
        // Version 0 has no rebalance timeout: its default is -1.
        self.rebalance_timeout_ms =
            u64::try_from(request.rebalance_timeout_ms).unwrap_or(self.session_timeout_ms);
        self.protocols = request.protocols.iter().map(protocol).collect();
    }
}
