//! Consumer groups and share groups: their members and partition assignments. Groups are driven by
//! requests and ticks; they do no I/O and never read the clock. Groups and members are stored in
//! registers, so that a broker restart does not cause a rebalance.

pub(crate) mod assignor;
pub mod classic;
pub mod consumer;
mod consumer_protocol;
pub mod coordinator;
pub mod lag;
mod member;
pub mod memory;
mod multipart_values;
pub mod offsets;
pub mod partitions;
pub mod planner;
mod rebalance_log;
pub mod share;
pub(crate) mod share_members;
pub mod stored;
mod table;
mod work;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use classic::{CONSUMER_PROTOCOL_TYPE, ClassicGroup};
use consumer::ConsumerGroup;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, GroupId, HeartbeatRequest,
    JoinGroupRequest, JoinGroupResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;
use member::MemberInfo;
use memory::Allowance;
use partitions::PartitionId;
use share::ShareGroup;
pub use share::share_group_register;
use stored::{GroupType, RegisterChange, StoredGroup, StoredMember};
use straum_engine::Now;
use straum_protocol::acl::ClientIdentity;
use straum_protocol::batch::StaticApiError;
pub use table::Groups;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::metadata::clients::ANONYMOUS;
use crate::metadata::config_defs::MAX_GROUP_MEMBERS;
use crate::metadata::image::MetadataImage;

/// The maximum number of members of a group under any configs.
pub(crate) const MAX_MEMBERS: usize = MAX_GROUP_MEMBERS as usize;

/// The maximum length of the client-chosen prefix of a member id, in bytes.
const MAX_ID_PREFIX_BYTES: usize = 100;

/// The maximum length of a client-generated member id, in bytes.
const MAX_MEMBER_ID_BYTES: usize = 32_000;

/// The error for a heartbeat whose member id the group does not know.
const UNKNOWN_MEMBER: StaticApiError =
    (ResponseError::UnknownMemberId, "the member is not in the group");

/// The error for a heartbeat with an outdated member epoch.
const FENCED_MEMBER_EPOCH: StaticApiError = (
    ResponseError::FencedMemberEpoch,
    "the member epoch is fenced; the member must abandon all its partitions and rejoin",
);

/// The error for a heartbeat that would take its group beyond a limit.
const GROUP_TOO_LARGE: StaticApiError = (
    ResponseError::GroupMaxSizeReached,
    "the group has too many members, or its metadata exceeds the memory limit",
);

/// A response that may be delayed.
pub type DelayedResponse<T> = oneshot::Receiver<T>;

/// Wraps a response that is ready immediately.
pub(crate) fn ready_response<T>(response: T) -> DelayedResponse<T> {
    let (sender, pending) = oneshot::channel();
    sender.send(response).ok();
    pending
}

/// Copies a string, so that it does not keep the whole request in memory.
pub(crate) fn copy_str(text: &StrBytes) -> StrBytes {
    StrBytes::from_string((**text).to_owned())
}

/// Returns the most frequent value. Ties go to the greatest value.
fn most_frequent<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(value, _)| value)
}

/// The client behind a group member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client's `client.id`.
    pub id: StrBytes,
    /// The client's address.
    pub host: StrBytes,
    /// The principal. Its permissions decide which topics a pattern matches.
    pub principal: StrBytes,
}

impl ClientInfo {
    fn identity(&self) -> ClientIdentity<'_> {
        ClientIdentity { principal: &self.principal, host: &self.host }
    }

    /// Returns who is charged for a group that this client starts: its principal, or its host if it
    /// is anonymous.
    fn tenant(&self) -> StrBytes {
        if self.principal == ANONYMOUS { &self.host } else { &self.principal }.clone()
    }
}

/// The sender of an offset commit, as identified in the request.
#[derive(Clone, Copy, Debug)]
pub struct OffsetCommitter<'a> {
    /// The member id; empty if the sender is not a member.
    pub member_id: &'a StrBytes,
    /// The instance id of a static member.
    pub instance_id: Option<&'a StrBytes>,
    /// The generation or member epoch; -1 if the sender is not a member.
    pub generation: i32,
}

/// The common interface of all types of group.
pub trait Group {
    /// Returns the number of members.
    fn member_count(&self) -> usize;
    /// Returns Kafka's name for the group's state.
    fn state(&self) -> &'static str;
    /// Returns the generation of a classic group, or the epoch of any other.
    fn generation(&self) -> i32;
    /// Returns when the group next needs a tick, in milliseconds of the monotonic clock.
    fn next_deadline_ms(&self) -> u64;
    /// Returns the memory of the members and their registers, in bytes.
    fn memory_bytes(&self) -> usize;
    /// Returns the memory of the members' registers as last written, in bytes.
    fn register_bytes(&self) -> usize;
    /// Returns the group in its stored form.
    fn to_stored(&self) -> StoredGroup;
    /// Takes the changes of the members' registers.
    fn take_unsaved(&mut self) -> Vec<RegisterChange>;
}

/// A group of any type. Group ids are one namespace.
#[derive(Debug)]
pub enum AnyGroup {
    /// The group leader assigns the partitions.
    Classic(ClassicGroup),
    /// The broker assigns the partitions (KIP-848).
    Consumer(ConsumerGroup),
    /// The members share the partitions, and acknowledge single records (KIP-932).
    Share(ShareGroup),
}

impl Deref for AnyGroup {
    type Target = dyn Group;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Classic(group) => group,
            Self::Consumer(group) => group,
            Self::Share(group) => group,
        }
    }
}

impl DerefMut for AnyGroup {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Classic(group) => group,
            Self::Consumer(group) => group,
            Self::Share(group) => group,
        }
    }
}

impl AnyGroup {
    fn restore(stored: &StoredGroup, members: &[StoredMember<'_>], now_ms: u64) -> Option<Self> {
        Some(match stored.group_type {
            GroupType::Classic => Self::Classic(ClassicGroup::restore(stored, members, now_ms)?),
            GroupType::Consumer => Self::Consumer(ConsumerGroup::restore(stored, members, now_ms)?),
            GroupType::Share => Self::Share(ShareGroup::restore(stored, members, now_ms)?),
        })
    }

    /// Returns whether this is a share group.
    pub(crate) fn is_share(&self) -> bool {
        matches!(self, Self::Share(_))
    }

    /// Returns whether the group has any members.
    pub fn has_members(&self) -> bool {
        self.member_count() > 0
    }

    /// Returns whether the group has members that are not consumers, such as Connect workers.
    pub(crate) fn has_non_consumers(&self) -> bool {
        let Self::Classic(group) = self else { return false };
        self.has_members() && **group.protocol_type() != *CONSUMER_PROTOCOL_TYPE
    }

    /// Returns whether the group is empty or stable, that is, not rebalancing.
    pub(crate) fn is_empty_or_stable(&self) -> bool {
        ["Empty", "Stable"].contains(&self.state())
    }

    /// Turns a consumer group into a classic group if all its members are classic, and if the
    /// classic group fits in `allowance`. Otherwise the broker continues to assign the partitions.
    fn downgrade_if_all_classic(
        &mut self,
        image: &MetadataImage,
        allowance: Allowance,
        now_ms: u64,
    ) {
        if let Self::Consumer(group) = self
            && let Some(classic) = group.to_classic_group(image, now_ms)
            && allowance.admits(group.memory_bytes(), classic.memory_bytes())
        {
            *self = Self::Classic(classic);
        }
    }
}

/// Requests.
impl Groups {
    /// Generates a member id: `prefix` followed by a UUID that is unique across all groups.
    fn new_member_id(&mut self, prefix: &str) -> StrBytes {
        self.last_member_id = self.last_member_id.wrapping_add(1);
        let prefix = &prefix[..prefix.floor_char_boundary(MAX_ID_PREFIX_BYTES)];
        StrBytes::from_string(format!("{prefix}-{}", Uuid::from_u128(self.last_member_id)))
    }

    /// Handles `JoinGroup`. The response is ready when the join phase completes.
    ///
    /// # Errors
    /// Returns the error code for the client. The group is unchanged.
    pub fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<DelayedResponse<JoinGroupResponse>, ResponseError> {
        let id = if request.member_id.is_empty() {
            self.new_member_id(request.group_instance_id.as_ref().unwrap_or(&client.id))
        } else if self.get(&request.group_id).is_some()
            && request.member_id.len() <= MAX_MEMBER_ID_BYTES
        {
            copy_str(&request.member_id)
        } else {
            return Err(ResponseError::UnknownMemberId);
        };
        let tenant = client.tenant();
        let info = MemberInfo::from_join(request, id, client)?;
        let settings = image.group_settings(&request.group_id);
        let now_ms = now.elapsed_ms;

        self.update_or_create(&request.group_id, tenant, now, |group, allowance| match group {
            AnyGroup::Classic(group) => {
                group.join(request, version, info, &settings, allowance, now_ms)
            }
            AnyGroup::Consumer(empty) if empty.member_count() == 0 => {
                let mut classic = ClassicGroup::empty(empty.generation());
                let response =
                    classic.join(request, version, info, &settings, allowance, now_ms)?;
                *group = AnyGroup::Classic(classic);
                Ok(response)
            }
            AnyGroup::Consumer(mixed) => {
                let limited = allowance.with_max_members(settings.max_consumer_members);
                let is_new_static = request.member_id.is_empty() && info.instance_id.is_some();
                let mut response =
                    mixed.join_classic(request, version, info, image, limited, now_ms)?;
                // A static member may have replaced the last member of the consumer protocol.
                if is_new_static && response.error_code == 0 && mixed.state() == "Stable" {
                    group.downgrade_if_all_classic(image, allowance, now_ms);
                    if let AnyGroup::Classic(classic) = group {
                        response = classic
                            .skip_rebalance(&response.member_id, version)
                            .unwrap_or(response);
                    }
                }
                Ok(ready_response(response))
            }
            AnyGroup::Share(_) => Err(ResponseError::InconsistentGroupProtocol),
        })
    }

    /// Handles `SyncGroup`, by which a classic member gets its assignment.
    ///
    /// # Errors
    /// Returns the error code for the client. The group is unchanged.
    pub fn sync(
        &mut self,
        request: &SyncGroupRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<DelayedResponse<SyncGroupResponse>, ResponseError> {
        self.update_existing(&request.group_id, now, |group, allowance| match group {
            AnyGroup::Classic(group) => group.sync(request, allowance, now.elapsed_ms),
            AnyGroup::Consumer(group) => {
                group.sync_classic(request, image, now.elapsed_ms).map(ready_response)
            }
            AnyGroup::Share(_) => Err(ResponseError::UnknownMemberId),
        })
    }

    /// Handles `Heartbeat` of a classic member.
    ///
    /// # Errors
    /// Returns the error code for the client.
    pub fn heartbeat(
        &mut self,
        request: &HeartbeatRequest,
        image: &MetadataImage,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.update_existing(&request.group_id, now, |group, allowance| match group {
            AnyGroup::Classic(group) => group.heartbeat(request, now.elapsed_ms),
            AnyGroup::Consumer(group) => {
                group.heartbeat_classic(request, image, allowance, now.elapsed_ms)
            }
            AnyGroup::Share(_) => Err(ResponseError::UnknownMemberId),
        })
    }

    /// Handles `LeaveGroup`. Returns a result for each leaving member.
    pub fn leave(
        &mut self,
        group: &GroupId,
        leaving: &[MemberIdentity],
        now: Now,
    ) -> Vec<Result<(), ResponseError>> {
        self.prepare_departures(group);
        let results = self.update(group, now, |group, _| match group {
            AnyGroup::Classic(group) => Some(group.leave(leaving, now.elapsed_ms)),
            AnyGroup::Consumer(group) => Some(group.leave_classic(leaving)),
            AnyGroup::Share(_) => None,
        });
        results
            .flatten()
            .unwrap_or_else(|| vec![Err(ResponseError::UnknownMemberId); leaving.len()])
    }

    /// Handles `ConsumerGroupHeartbeat`, with which a member joins, reports its partitions,
    /// receives its assignment and leaves.
    ///
    /// # Errors
    /// Returns the error code and message for the client.
    pub fn consumer_heartbeat(
        &mut self,
        request: &ConsumerGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<ConsumerGroupHeartbeatResponse, StaticApiError> {
        if request.member_id.len() > MAX_MEMBER_ID_BYTES {
            return Err((ResponseError::InvalidRequest, "the member id is too long"));
        }
        let is_joining = request.member_epoch == consumer::JOIN_EPOCH;
        if !is_joining && self.get(&request.group_id).is_none() {
            return Err(UNKNOWN_MEMBER);
        }
        let is_leaving = request.member_epoch < consumer::JOIN_EPOCH;
        if is_leaving {
            self.prepare_departures(&request.group_id);
        }

        let needs_id = request.member_id.is_empty();
        let id = if needs_id { self.new_member_id(&client.id) } else { request.member_id.clone() };
        self.update_or_create(&request.group_id, client.tenant(), now, |group, allowance| {
            let now_ms = now.elapsed_ms;
            let response = match group {
                AnyGroup::Consumer(group) => {
                    group.heartbeat(request, &id, client, image, allowance, now_ms)
                }
                AnyGroup::Share(_) => Err((ResponseError::GroupIdNotFound, "")),
                AnyGroup::Classic(_) if !is_joining => Err(UNKNOWN_MEMBER),
                // The group stays classic if the member is rejected.
                AnyGroup::Classic(classic) => {
                    let mut upgraded = ConsumerGroup::from_classic_group(classic, image, now_ms)?;
                    let added = upgraded.memory_bytes().saturating_sub(classic.memory_bytes());
                    // An upgrade needs free memory even if it adds no bytes, because it resets
                    // `admitted_bytes`, which caps the growth of a group that has no free memory.
                    if !allowance.admits(0, added.max(1)) {
                        let reason = "the upgraded group would exceed the memory limit";
                        return Err((ResponseError::GroupMaxSizeReached, reason));
                    }
                    let remaining = allowance.after_adding(added);
                    let response =
                        upgraded.heartbeat(request, &id, client, image, remaining, now_ms)?;
                    classic.fail_pending_requests();
                    *group = AnyGroup::Consumer(upgraded);
                    Ok(response)
                }
            };
            group.downgrade_if_all_classic(image, allowance, now_ms);
            response
        })
    }

    /// Handles `ShareGroupHeartbeat`, with which a member joins, receives its assignment and
    /// leaves. A joining member creates the group if necessary.
    ///
    /// # Errors
    /// Returns the error code and message for the client.
    pub(crate) fn share_heartbeat(
        &mut self,
        request: &ShareGroupHeartbeatRequest,
        client: ClientInfo,
        image: &MetadataImage,
        now: Now,
    ) -> Result<ShareGroupHeartbeatResponse, StaticApiError> {
        let may_create =
            request.member_epoch == share::JOIN_EPOCH && self.get(&request.group_id).is_none();
        self.update_or_create(&request.group_id, client.tenant(), now, |group, allowance| {
            let now_ms = now.elapsed_ms;
            match group {
                AnyGroup::Share(group) => {
                    group.heartbeat(request, client, image, allowance, now_ms)
                }
                _ if may_create => {
                    let mut created = ShareGroup::default();
                    let response = created.heartbeat(request, client, image, allowance, now_ms)?;
                    *group = AnyGroup::Share(created);
                    Ok(response)
                }
                _ => Err((ResponseError::GroupIdNotFound, "")),
            }
        })
    }

    /// Creates an empty share group, for an id that is not in use.
    ///
    /// # Errors
    /// Returns `GROUP_MAX_SIZE_REACHED` if there is no memory for another group.
    pub(crate) fn create_share_group(
        &mut self,
        id: &GroupId,
        client: &ClientInfo,
        now: Now,
    ) -> Result<(), ResponseError> {
        self.update_or_create(id, client.tenant(), now, |group, allowance| {
            if !allowance.admits(0, size_of::<ShareGroup>()) {
                return Err(ResponseError::GroupMaxSizeReached);
            }
            *group = AnyGroup::Share(ShareGroup::default());
            Ok(())
        })
    }

    /// Looks up the sender of an offset commit, and returns the check of whether it may commit an
    /// offset for a partition. The check fails with the error code for the client.
    pub fn offset_commit_validator(
        &mut self,
        group: &GroupId,
        committer: &OffsetCommitter<'_>,
        now: Now,
    ) -> impl Fn(PartitionId) -> Result<(), ResponseError> + use<'_> {
        // Only a consumer group decides for each partition separately.
        let mut by_partition = None;
        let for_all_partitions = match self.get_untracked(group) {
            None if committer.generation < 0 => Ok(()),
            None => Err(ResponseError::IllegalGeneration),
            Some(AnyGroup::Classic(group)) => {
                group.validate_offset_commit(committer, now.elapsed_ms)
            }
            Some(AnyGroup::Consumer(group)) => {
                by_partition = Some(group.offset_commit_validator(committer));
                Ok(())
            }
            Some(AnyGroup::Share(_)) => Err(ResponseError::GroupIdNotFound),
        };
        move |partition| {
            by_partition.as_ref().map_or(for_all_partitions, |validate| validate(partition))
        }
    }

    /// Returns the sorted ids of the topics that a group subscribes to, or `None` if they are not
    /// known.
    pub(crate) fn subscribed_topics(
        &self,
        group: &GroupId,
        image: &MetadataImage,
    ) -> Option<Arc<[Uuid]>> {
        match self.get(group) {
            Some(group) if group.has_non_consumers() => None,
            Some(AnyGroup::Classic(group)) => group.subscribed_topics(image).map(Arc::from),
            Some(AnyGroup::Consumer(group)) => group.subscribed_topics(),
            Some(AnyGroup::Share(_)) | None => Some(Arc::default()),
        }
    }

    fn update_existing<T>(
        &mut self,
        id: &GroupId,
        now: Now,
        change: impl FnOnce(&mut AnyGroup, Allowance) -> Result<T, ResponseError>,
    ) -> Result<T, ResponseError> {
        self.update(id, now, change).unwrap_or(Err(ResponseError::UnknownMemberId))
    }
}
