//! The member state that is common to all group protocols, and the table of a group's members.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::mem;

use bytes::{BufMut, Bytes};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{JoinGroupRequest, TopicName};
use kafka_protocol::protocol::StrBytes;
use siphasher::sip::SipHasher13;
use straum_protocol::batch::StaticApiError;
use straum_protocol::consumer_protocol::{MAX_TOPIC_NAMES, TopicNames, read_subscription};
use straum_protocol::convert::lossless_cast;

use super::assignor::Assignor;
use super::memory::{Allowance, allocated_bytes};
use super::rebalance_log::{Change, Reason};
use super::stored::{
    ASSIGNMENT_SUFFIX, EMPTY_REGISTER_BYTES, REGISTER_BYTES, Reader, RegisterChange, StoredMember,
    put_bytes, put_optional,
};
use super::{ClientInfo, copy_str};

/// The maximum size of a member's ids, subscription and metadata, in bytes. Kafka allows about 1 MB
/// per group, but a client sends its subscription once per assignor.
const MAX_MEMBER_BYTES: usize = 8 * 1024 * 1024;

/// The maximum number of protocols of a classic member. Clients have up to four.
const MAX_PROTOCOLS: usize = 16;

/// The maximum length of the name or type of a protocol, in bytes.
pub(super) const MAX_PROTOCOL_NAME_BYTES: usize = 128;

/// An upper bound on the fixed-size fields of an encoded [`MemberInfo`], in bytes.
const ENCODED_FIXED_BYTES: usize = 64;

/// Copies the topic names of a heartbeat's subscription, unless they exceed a limit.
pub(super) fn subscribed_topic_names(names: &[TopicName]) -> Result<TopicNames, StaticApiError> {
    let copied = if names.len() <= MAX_TOPIC_NAMES { TopicNames::new(names) } else { None };
    let reason = "the subscription has too many topic names, or they are too long";
    copied.ok_or((ResponseError::GroupMaxSizeReached, reason))
}

/// An assignment protocol that a classic member supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Protocol {
    pub(super) name: StrBytes,
    pub(super) metadata: Bytes,
}

/// What a member has told the coordinator about itself. Nothing here refers to a request's buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberInfo {
    pub(super) id: StrBytes,
    /// The `group.instance.id` of a static member, which is stable across restarts (KIP-345).
    pub(super) instance_id: Option<StrBytes>,
    pub(super) client: ClientInfo,
    pub(super) session_timeout_ms: u64,
    pub(super) rebalance_timeout_ms: u64,
    /// The protocols of a classic member, in order of preference. Empty for other members.
    pub(super) protocols: Box<[Protocol]>,
    pub(super) rack_id: Option<StrBytes>,
    /// For a classic member, a slice of its first protocol's metadata.
    pub(super) topic_names: TopicNames,
    /// A regular expression that selects topics by name, or the empty string.
    pub(super) pattern: StrBytes,
    pub(super) assignor: Option<Assignor>,
}

impl MemberInfo {
    /// Copies a classic member from its `JoinGroup` request.
    pub(super) fn from_join(
        request: &JoinGroupRequest,
        id: StrBytes,
        client: ClientInfo,
    ) -> Result<Self, ResponseError> {
        let protocols = request.protocols.iter();
        let mut names = protocols.clone().map(|protocol| &protocol.name);
        if protocols.len() > MAX_PROTOCOLS
            || request.protocol_type.len() > MAX_PROTOCOL_NAME_BYTES
            || names.any(|name| name.len() > MAX_PROTOCOL_NAME_BYTES)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let sizes = protocols.clone().map(|protocol| protocol.metadata.len());
        if sizes.sum::<usize>() > MAX_MEMBER_BYTES {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        let protocols = protocols.map(|protocol| Protocol {
            name: copy_str(&protocol.name),
            metadata: Bytes::copy_from_slice(&protocol.metadata),
        });
        let session_timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
        let info = Self {
            id,
            instance_id: request.group_instance_id.as_ref().map(copy_str),
            client,
            session_timeout_ms,
            // Version 0 has no rebalance timeout: its default is -1.
            rebalance_timeout_ms: u64::try_from(request.rebalance_timeout_ms)
                .unwrap_or(session_timeout_ms),
            protocols: protocols.collect(),
            ..Self::default()
        };
        Ok(info.with_classic_topic_names())
    }

    fn with_classic_topic_names(mut self) -> Self {
        let first = self.protocols.first();
        if let Some(subscription) = first.and_then(|first| read_subscription(&first.metadata)) {
            self.topic_names = subscription.topics;
        }
        self
    }

    /// Returns a change that this member has caused, for the log.
    pub(super) fn change(&self, reason: Reason) -> Change {
        Change::of_member(reason, &self.id, &self.client)
    }

    /// Returns whether the member uses the classic protocol.
    pub(super) fn is_classic(&self) -> bool {
        !self.protocols.is_empty()
    }

    /// Orders static members by instance id, and before all dynamic members.
    pub(super) fn cmp_static_first(&self, other: &Self) -> Ordering {
        let by_kind = self.instance_id.is_none().cmp(&other.instance_id.is_none());
        by_kind.then_with(|| self.instance_id.cmp(&other.instance_id))
    }

    /// Returns whether the broker would assign the same partitions to both members.
    pub(super) fn has_same_subscription(&self, other: &Self) -> bool {
        self.topic_names.is_same(&other.topic_names)
            && self.pattern == other.pattern
            && self.assignor == other.assignor
    }

    /// Returns the topic names, unless they are part of a protocol's metadata.
    fn own_topic_names(&self) -> &[u8] {
        if self.is_classic() { &[] } else { &self.topic_names.0 }
    }

    /// Returns the length of each string.
    fn lengths(&self) -> impl Iterator<Item = usize> {
        let ClientInfo { id: client_id, host, principal } = &self.client;
        let texts = [&self.id, client_id, host, principal, &self.pattern].into_iter();
        let texts = texts.chain(&self.instance_id).chain(&self.rack_id).map(|text| text.len());
        let protocols = self.protocols.iter();
        let protocols =
            protocols.flat_map(|protocol| [protocol.name.len(), protocol.metadata.len()]);
        texts.chain(protocols).chain([self.own_topic_names().len()])
    }

    /// Returns the memory of the strings, here and in the register.
    pub(super) fn memory_bytes(&self) -> usize {
        let strings: usize = self.lengths().map(|length| allocated_bytes(length) + length).sum();
        strings + allocated_bytes(size_of_val(&*self.protocols))
    }

    fn encode(&self) -> Vec<u8> {
        let string_bytes: usize = self.lengths().map(|bytes| size_of::<u32>() + bytes).sum();
        let mut out = Vec::with_capacity(ENCODED_FIXED_BYTES + string_bytes);
        let ClientInfo { id: client_id, host, principal } = &self.client;
        for text in [&self.id, client_id, host, principal, &self.pattern] {
            put_bytes(&mut out, text.as_bytes());
        }
        put_optional(&mut out, self.instance_id.as_ref());
        put_optional(&mut out, self.rack_id.as_ref());
        out.put_u64(self.session_timeout_ms);
        out.put_u64(self.rebalance_timeout_ms);
        put_bytes(&mut out, self.assignor.map_or("", Assignor::name).as_bytes());
        put_bytes(&mut out, self.own_topic_names());
        out.put_u32(lossless_cast(self.protocols.len()));
        for Protocol { name, metadata } in &self.protocols {
            put_bytes(&mut out, name.as_bytes());
            put_bytes(&mut out, metadata);
        }
        out
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader(value);
        let protocol = |reader: &mut Reader<'_>| {
            Some(Protocol { name: reader.string()?, metadata: reader.bytes()? })
        };
        let info = Self {
            id: reader.string()?,
            client: ClientInfo {
                id: reader.string()?,
                host: reader.string()?,
                principal: reader.string()?,
            },
            pattern: reader.string()?,
            instance_id: reader.optional()?,
            rack_id: reader.optional()?,
            session_timeout_ms: reader.u64()?,
            rebalance_timeout_ms: reader.u64()?,
            assignor: Assignor::from_name(&reader.string()?),
            topic_names: TopicNames(reader.bytes()?),
            protocols: reader.list(protocol)?.into(),
        };
        Some(info.with_classic_topic_names())
    }
}

/// The part of a member that depends on its group's protocol.
pub(super) trait MemberState: Default {
    /// Returns the value of the assignment's register, or `None` if the member has none yet.
    fn encode(&self) -> Option<Vec<u8>>;
    fn decode(value: &[u8], info: &MemberInfo, now_ms: u64) -> Option<Self>;
    /// Returns the memory of the assignment, here and in the register. A member is charged for it
    /// from the moment that it joins.
    fn memory_bytes(&self) -> usize;
}

/// Whether a register is up to date.
#[derive(Clone, Copy, Debug, Default)]
struct SavedValue {
    /// The hash of the value as last written, or 0 if it is not known.
    hash: u64,
    /// The memory of the register, in bytes; 0 if it does not exist.
    bytes: u32,
    may_have_changed: bool,
}

impl SavedValue {
    fn new(value: &[u8]) -> Self {
        Self { hash: SipHasher13::new().hash(value), ..Self::without_hash(value) }
    }

    fn without_hash(value: &[u8]) -> Self {
        // As in the engine's estimate, allocators round up by an eighth.
        let bytes = lossless_cast(EMPTY_REGISTER_BYTES + value.len() + value.len() / 8);
        Self { bytes, ..Self::default() }
    }

    /// Returns the value if it must be written.
    fn take_unsaved(&mut self, encode: impl FnOnce() -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        if !mem::take(&mut self.may_have_changed) {
            return None;
        }
        let value = encode()?;
        let previous = mem::replace(self, Self::new(&value));
        (previous.hash != self.hash).then_some(value)
    }
}

/// A member of a group. Times are in milliseconds of the monotonic clock.
#[derive(Debug)]
pub(super) struct Member<S> {
    /// Names the member's registers. A static member keeps it when its member id changes.
    pub(super) serial: u64,
    info: MemberInfo,
    info_bytes: usize,
    pub(super) last_seen_ms: u64,
    pub(super) state: S,
    saved_info: SavedValue,
    saved_assignment: SavedValue,
}

impl<S: MemberState> Member<S> {
    pub(super) fn info(&self) -> &MemberInfo {
        &self.info
    }

    /// Returns why a member has expired: because of its session, or else because of `deadline`.
    pub(super) fn expiry_reason(&self, deadline: Reason, now_ms: u64) -> Reason {
        let has_session = self.last_seen_ms + self.info.session_timeout_ms > now_ms;
        if has_session { deadline } else { Reason::SessionExpired }
    }

    pub(super) fn id(&self) -> &StrBytes {
        &self.info.id
    }

    pub(super) fn supports_protocol(&self, protocol: &StrBytes) -> bool {
        self.info.protocols.iter().any(|supported| supported.name == *protocol)
    }

    /// Notes that the stored part of `state` may have changed.
    pub(super) fn mark_assignment_unsaved(&mut self) {
        self.saved_assignment.may_have_changed = true;
    }

    /// Returns the member for a group of the other protocol.
    pub(super) fn migrate<T>(&self, state: T, now_ms: u64) -> Member<T> {
        Member {
            serial: self.serial,
            info: self.info.clone(),
            info_bytes: self.info_bytes,
            last_seen_ms: now_ms,
            state,
            saved_info: self.saved_info,
            saved_assignment: SavedValue { may_have_changed: true, ..self.saved_assignment },
        }
    }
}

/// The result of [`Members::upsert`].
pub(super) struct Upserted<'a, S> {
    pub(super) member: &'a mut Member<S>,
    /// The member's previous info, or `None` if the member is new.
    pub(super) previous: Option<MemberInfo>,
}

/// The members of a group. They are in a vector because most groups have few members, for which the
/// node of a map would be mostly empty.
#[derive(Debug, Default)]
pub(super) struct Members<S> {
    /// Invariant: sorted by member id.
    sorted: Vec<Member<S>>,
    last_serial: u64,
    /// The serials of removed members whose registers still exist.
    removed: Vec<u64>,
    /// The changes that have not been logged. Invariant: empty between updates of the group.
    pub(super) changes: Vec<Change>,
}

impl<S: MemberState> Members<S> {
    /// The memory of a member without its strings and partitions, in bytes.
    const MEMBER_BYTES: usize = size_of::<Member<S>>() + 2 * REGISTER_BYTES;

    /// Restores members from their registers. Members that were never part of a generation are
    /// dropped: their clients may not know their ids.
    pub(super) fn restore(stored: &[StoredMember<'_>], now_ms: u64) -> Option<Self> {
        let mut members = Self { sorted: Vec::with_capacity(stored.len()), ..Self::default() };
        for StoredMember { serial, info: value, assignment } in stored.iter().copied() {
            members.last_serial = members.last_serial.max(serial);
            let Some(assignment) = assignment else {
                members.removed.push(serial);
                continue;
            };
            let info = MemberInfo::decode(value)?;
            members.sorted.push(Member {
                serial,
                info_bytes: info.memory_bytes(),
                last_seen_ms: now_ms,
                state: S::decode(assignment, &info, now_ms)?,
                info,
                saved_info: SavedValue::without_hash(value),
                saved_assignment: SavedValue::new(assignment),
            });
        }
        members.sorted.sort_unstable_by(|left, right| left.id().cmp(right.id()));
        Some(members)
    }

    /// Returns the members for a group of the other protocol, or `None` if `state` returns `None`
    /// for any member.
    pub(super) fn migrate<T>(
        &self,
        mut state: impl FnMut(&Member<S>) -> Option<T>,
        now_ms: u64,
    ) -> Option<Members<T>> {
        let mut sorted = Vec::with_capacity(self.len());
        for member in self.iter() {
            sorted.push(member.migrate(state(member)?, now_ms));
        }
        Some(Members {
            sorted,
            last_serial: self.last_serial,
            removed: self.removed.clone(),
            changes: self.changes.clone(),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.sorted.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Member<S>> + Clone {
        self.sorted.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Member<S>> {
        self.sorted.iter_mut()
    }

    fn position(&self, id: &StrBytes) -> Result<usize, usize> {
        self.sorted.binary_search_by(|member| member.id().cmp(id))
    }

    pub(super) fn get(&self, id: &StrBytes) -> Option<&Member<S>> {
        Some(&self.sorted[self.position(id).ok()?])
    }

    pub(super) fn get_mut(&mut self, id: &StrBytes) -> Option<&mut Member<S>> {
        self.position(id).ok().map(|index| &mut self.sorted[index])
    }

    /// Returns the static member with an instance id. `likely_id` saves the search if it is right.
    pub(super) fn get_static(
        &self,
        instance: &StrBytes,
        likely_id: &StrBytes,
    ) -> Option<&Member<S>> {
        let mut candidates = self.get(likely_id).into_iter().chain(self.iter());
        candidates.find(|member| member.info.instance_id.as_ref() == Some(instance))
    }

    /// Returns the member that a joining member replaces: the holder of its instance id, or else
    /// the holder of its member id.
    pub(super) fn predecessor(
        &self,
        id: &StrBytes,
        instance: Option<&StrBytes>,
    ) -> Option<&Member<S>> {
        instance.and_then(|instance| self.get_static(instance, id)).or_else(|| self.get(id))
    }

    /// Checks the limits for a member that [`upsert`](Self::upsert) would add or update. Returns
    /// the remaining allowance.
    pub(super) fn admit(
        &self,
        info: &MemberInfo,
        allowance: Allowance,
    ) -> Result<Allowance, ResponseError> {
        let predecessor = self.predecessor(&info.id, info.instance_id.as_ref());
        if predecessor.is_none() && self.len() >= allowance.max_members {
            return Err(ResponseError::GroupMaxSizeReached);
        }

        // A predecessor passes on its state, so only a new member is charged for that.
        let old_bytes = predecessor.map_or(0, |member| Self::MEMBER_BYTES + member.info_bytes);
        let state_bytes = if predecessor.is_none() { S::default().memory_bytes() } else { 0 };
        let new_bytes = Self::MEMBER_BYTES + info.memory_bytes() + state_bytes;
        if info.lengths().sum::<usize>() > MAX_MEMBER_BYTES {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        if !allowance.admits(old_bytes, new_bytes) {
            // The client only reports that the group has too many members.
            tracing::warn!(
                member_bytes = new_bytes,
                "rejecting a group member, because the groups' memory is full; raise --memory"
            );
            return Err(ResponseError::GroupMaxSizeReached);
        }
        Ok(allowance.after_adding(new_bytes.saturating_sub(old_bytes)))
    }

    /// Adds a member, or updates its [predecessor](Self::predecessor), which keeps its state.
    pub(super) fn upsert(&mut self, info: MemberInfo, now_ms: u64) -> Upserted<'_, S> {
        let predecessor = self.predecessor(&info.id, info.instance_id.as_ref());
        let old_index = predecessor.and_then(|member| self.position(member.id()).ok());
        let mut member = if let Some(index) = old_index {
            self.sorted.remove(index)
        } else {
            self.last_serial += 1;
            Member {
                serial: self.last_serial,
                info: MemberInfo::default(),
                info_bytes: 0,
                last_seen_ms: 0,
                state: S::default(),
                saved_info: SavedValue::default(),
                saved_assignment: SavedValue::default(),
            }
        };
        member.info_bytes = info.memory_bytes();
        member.last_seen_ms = now_ms;
        member.saved_info.may_have_changed = true;
        let previous = mem::replace(&mut member.info, info);

        let index = self.position(member.id()).unwrap_or_else(|index| index);
        if self.get(member.id()).is_some() {
            // The member id was in use with another instance id.
            self.removed.push(self.sorted.remove(index).serial);
        }
        self.sorted.reserve_exact(1);
        self.sorted.insert(index, member);
        debug_assert!(self.sorted.is_sorted_by(|left, right| left.id() <= right.id()));
        Upserted { member: &mut self.sorted[index], previous: old_index.map(|_| previous) }
    }

    /// Removes the members for which `reason` returns a reason, and notes the changes. Returns
    /// whether there were any.
    pub(super) fn remove_where(&mut self, reason: impl Fn(&Member<S>) -> Option<Reason>) -> bool {
        let mut changes = Vec::new();
        let has_removed = self.retain(|member| {
            let reason = reason(member);
            changes.extend(reason.map(|reason| member.info.change(reason)));
            reason.is_none()
        });
        self.changes.append(&mut changes);
        has_removed
    }

    /// Removes the members that `keep` rejects. Returns whether there were any.
    fn retain(&mut self, mut keep: impl FnMut(&mut Member<S>) -> bool) -> bool {
        let previous_count = self.len();
        let removed = self.sorted.extract_if(.., |member| !keep(member));
        let saved = removed.filter(|member| member.saved_info.bytes > 0);
        self.removed.extend(saved.map(|member| member.serial));
        self.sorted.shrink_to_fit();
        self.len() < previous_count
    }

    /// Removes the members that a `LeaveGroup` request names, after passing each to `on_removal`.
    /// A static member may be identified by its instance id alone. Returns a result for each.
    pub(super) fn leave(
        &mut self,
        leaving: &[MemberIdentity],
        on_removal: impl Fn(&mut Member<S>),
    ) -> Vec<Result<(), ResponseError>> {
        let instances = self.iter().enumerate();
        let instances: HashMap<_, _> = instances
            .filter_map(|(index, member)| Some((member.info.instance_id.as_ref()?, index)))
            .collect();
        let mut has_left = vec![false; self.len()];
        let mut changes = Vec::new();
        let results = leaving.iter().map(
            |MemberIdentity { member_id, group_instance_id, reason, .. }| {
                let index = match group_instance_id {
                    Some(instance) => instances.get(instance).copied(),
                    None => self.position(member_id).ok(),
                };
                let index = index.filter(|index| !has_left[*index]);
                let index = index.ok_or(ResponseError::UnknownMemberId)?;
                if !member_id.is_empty() && self.sorted[index].id() != member_id {
                    return Err(ResponseError::FencedInstanceId);
                }
                has_left[index] = true;
                let change = self.sorted[index].info.change(Reason::Left);
                changes.push(change.with_client_reason(reason.as_deref()));
                Ok(())
            },
        );
        let results = results.collect();
        self.changes.append(&mut changes);

        let mut has_left = has_left.into_iter();
        self.retain(|member| {
            let has_left = has_left.next() == Some(true);
            if has_left {
                on_removal(member);
            }
            !has_left
        });
        results
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let members = self.iter().map(|member| member.info_bytes + member.state.memory_bytes());
        self.len() * Self::MEMBER_BYTES + members.sum::<usize>()
    }

    pub(super) fn register_bytes(&self) -> usize {
        let bytes = |member: &Member<S>| member.saved_info.bytes + member.saved_assignment.bytes;
        self.iter().map(|member| bytes(member) as usize).sum()
    }

    /// Takes the changes of the members' registers.
    pub(super) fn take_unsaved(&mut self) -> Vec<RegisterChange> {
        let mut changes = Vec::new();
        let mut push = |serial: u64, suffix: &str, value| {
            changes.push(RegisterChange { suffix: format!("/{serial}{suffix}"), value });
        };
        for serial in mem::take(&mut self.removed) {
            push(serial, "", None);
            push(serial, ASSIGNMENT_SUFFIX, None);
        }
        for member in &mut self.sorted {
            if let Some(value) = member.saved_info.take_unsaved(|| Some(member.info.encode())) {
                push(member.serial, "", Some(value));
            }
            if let Some(value) = member.saved_assignment.take_unsaved(|| member.state.encode()) {
                push(member.serial, ASSIGNMENT_SUFFIX, Some(value));
            }
        }
        changes
    }
}
