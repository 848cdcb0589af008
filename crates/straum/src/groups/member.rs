//! The member state that is common to both group protocols.

use bytes::Bytes;
use kafka_protocol::messages::JoinGroupRequest;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::protocol::StrBytes;

use super::stored::{StoredMember, from_base64, to_base64, to_str_bytes};
use super::{ClientInfo, copy_str};

/// The member state that is common to classic and consumer groups.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberInfo {
    /// The `group.instance.id` of a static member, which is stable across restarts (KIP-345).
    pub(super) instance_id: Option<StrBytes>,
    pub(super) client: ClientInfo,
    pub(super) session_timeout_ms: u64,
    pub(super) rebalance_timeout_ms: u64,
    /// The assignment protocols that a classic member supports, in order of preference. Empty for
    /// other members.
    pub(super) protocols: Vec<JoinGroupRequestProtocol>,
}

impl MemberInfo {
    pub(super) fn restore(stored: &StoredMember) -> Self {
        let protocol = |(name, metadata): &(String, String)| {
            let protocol = JoinGroupRequestProtocol::default().with_name(to_str_bytes(name));
            protocol.with_metadata(from_base64(metadata))
        };
        Self {
            instance_id: stored.instance_id.as_deref().map(to_str_bytes),
            client: ClientInfo {
                id: to_str_bytes(&stored.client_id),
                host: to_str_bytes(&stored.client_host),
                principal: to_str_bytes(&stored.principal),
            },
            session_timeout_ms: stored.session_timeout_ms,
            rebalance_timeout_ms: stored.rebalance_timeout_ms,
            protocols: stored.protocols.iter().map(protocol).collect(),
        }
    }

    pub(super) fn to_stored(&self, id: &StrBytes) -> StoredMember {
        let protocols = self.protocols.iter();
        StoredMember {
            id: id.to_string(),
            instance_id: self.instance_id.as_ref().map(ToString::to_string),
            client_id: self.client.id.to_string(),
            client_host: self.client.host.to_string(),
            principal: self.client.principal.to_string(),
            session_timeout_ms: self.session_timeout_ms,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            protocols: protocols
                .map(|protocol| (protocol.name.to_string(), to_base64(&protocol.metadata)))
                .collect(),
            ..StoredMember::default()
        }
    }

    /// Updates everything except the instance id from a `JoinGroup` request.
    pub(super) fn update(&mut self, request: &JoinGroupRequest, client: ClientInfo) {
        let protocol = |protocol: &JoinGroupRequestProtocol| {
            JoinGroupRequestProtocol::default()
                .with_name(copy_str(&protocol.name))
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
