//! A workload client. It builds requests and updates its positions from the replies; the event loop
//! does the I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, KeyId, Message, Offset};
use crate::workload::reply::{Reply, RequestKind};
use crate::workload::request;

/// A client that is bound to one node until it crashes or times out.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// The number in the client's address, `c<number>`. It is also the process number in the
    /// history.
    pub number: u32,
    /// The node that the client is bound to.
    pub node: usize,
    /// The next offset to poll for each assigned key.
    positions: BTreeMap<KeyId, Offset>,
    next_msg_id: u64,
}

/// A request that is ready to send.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClientRequest {
    /// The ID that the reply's `in_reply_to` refers to.
    pub msg_id: u64,
    /// The kind of request, which determines the expected reply type.
    pub kind: RequestKind,
    /// The body, as JSON text.
    pub body: String,
    /// The action to record in the history.
    pub action: Action,
}

impl Client {
    /// Creates a client with no assigned keys.
    pub(crate) fn new(number: u32, node: usize) -> Self {
        Self { number, node, positions: BTreeMap::new(), next_msg_id: 1 }
    }

    /// Returns whether the client has any assigned keys.
    pub(crate) fn is_assigned(&self) -> bool {
        !self.positions.is_empty()
    }

    /// Returns the next offset to poll for `key`, or `None` if the key is not assigned.
    pub(crate) fn position(&self, key: KeyId) -> Option<Offset> {
        self.positions.get(&key).copied()
    }

    pub(crate) fn send_request(&mut self, key: KeyId, value: u64) -> ClientRequest {
        let msg_id = self.allocate_msg_id();
        ClientRequest {
            msg_id,
            kind: RequestKind::Send,
            body: request::send(msg_id, key, value),
            action: Action::Send { key, value, offset: None, record: None },
        }
    }

    /// Builds a `poll` request for all assigned keys.
    pub(crate) fn poll_request(&mut self) -> ClientRequest {
        let msg_id = self.allocate_msg_id();
        let from: Vec<(KeyId, Offset)> =
            self.positions.iter().map(|(&key, &offset)| (key, offset)).collect();
        ClientRequest {
            msg_id,
            kind: RequestKind::Poll,
            body: request::poll(msg_id, &from),
            action: Action::Poll { from, messages: Vec::new() },
        }
    }

    /// Builds a `commit_offsets` request.
    pub(crate) fn commit_request(&mut self, offsets: Vec<(KeyId, Offset)>) -> ClientRequest {
        let msg_id = self.allocate_msg_id();
        ClientRequest {
            msg_id,
            kind: RequestKind::Commit,
            body: request::commit_offsets(msg_id, &offsets),
            action: Action::Commit { offsets },
        }
    }

    /// Builds a `list_committed_offsets` request. The keys are assigned when the reply arrives.
    pub(crate) fn assign_request(&mut self, keys: Vec<KeyId>) -> ClientRequest {
        let msg_id = self.allocate_msg_id();
        ClientRequest {
            msg_id,
            kind: RequestKind::List,
            body: request::list_committed_offsets(msg_id, &keys),
            action: Action::Assign {
                keys,
                from_beginning: false,
                committed: Vec::new(),
                positions: Vec::new(),
            },
        }
    }

    /// Assigns keys at offset 0, without a request.
    pub(crate) fn assign_from_beginning(&mut self, keys: Vec<KeyId>) -> Action {
        self.positions = keys.iter().map(|&key| (key, 0)).collect();
        let positions = keys.iter().map(|&key| (key, 0)).collect();
        Action::Assign { keys, from_beginning: true, committed: Vec::new(), positions }
    }

    /// Fills in `action` from its reply and updates the positions. Returns the offsets to commit,
    /// which are empty unless a poll returned messages.
    ///
    /// # Errors
    /// Returns a description if the reply contains a key that was not requested, or contains a key
    /// twice.
    pub(crate) fn apply_reply(
        &mut self,
        action: &mut Action,
        reply: Reply,
    ) -> Result<LastReadOffsets, String> {
        match (action, reply) {
            (Action::Send { offset, .. }, Reply::Send(assigned)) => *offset = Some(assigned),
            (Action::Poll { from, messages }, Reply::Poll(polled)) => {
                validate_reply_keys(
                    polled.iter().map(|(key, _)| *key),
                    from.iter().map(|(key, _)| *key),
                )?;
                *messages = polled;
                return Ok(self.advance_positions(messages));
            }
            (Action::Assign { keys, committed, positions, .. }, Reply::List(listed)) => {
                validate_reply_keys(listed.iter().map(|(key, _)| *key), keys.iter().copied())?;
                *committed = listed;
                self.assign_and_resume(keys, committed);
                *positions = self.positions.iter().map(|(&key, &offset)| (key, offset)).collect();
            }
            _ => {}
        }
        Ok(Vec::new())
    }

    /// Advances the positions past the polled messages.
    fn advance_positions(
        &mut self,
        messages: &[(KeyId, Vec<(Offset, Message)>)],
    ) -> LastReadOffsets {
        let mut last_offsets = Vec::new();
        for (key, messages) in messages {
            let Some(last) = messages.iter().map(|(offset, _)| *offset).max() else { continue };
            last_offsets.push((*key, last));
            let position = self.positions.entry(*key).or_default();
            *position = (*position).max(last.saturating_add(1));
        }
        last_offsets
    }

    /// Assigns `keys`. Each starts at the client's current position if it has one, otherwise after
    /// the committed offset, otherwise at 0.
    fn assign_and_resume(&mut self, keys: &[KeyId], committed: &[(KeyId, Offset)]) {
        let committed: BTreeMap<KeyId, Offset> = committed.iter().copied().collect();
        let start = |key: &KeyId| {
            let current = self.positions.get(key).copied();
            let after_committed = || committed.get(key).map(|offset| offset.saturating_add(1));
            current.or_else(after_committed).unwrap_or(0)
        };
        self.positions = keys.iter().map(|key| (*key, start(key))).collect();
    }

    fn allocate_msg_id(&mut self) -> u64 {
        self.next_msg_id += 1;
        self.next_msg_id - 1
    }
}

/// The offset of the last message that a client polled from each key.
pub(crate) type LastReadOffsets = Vec<(KeyId, Offset)>;

/// Checks that every key in a reply was requested and appears only once.
fn validate_reply_keys(
    returned: impl Iterator<Item = KeyId>,
    requested: impl Iterator<Item = KeyId>,
) -> Result<(), String> {
    let mut requested: BTreeSet<KeyId> = requested.collect();
    for key in returned {
        if !requested.remove(&key) {
            return Err(format!("key \"{key}\" was not requested or appears twice"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply_poll(
        client: &mut Client,
        messages: Vec<(KeyId, Vec<(Offset, Message)>)>,
    ) -> LastReadOffsets {
        let mut request = client.poll_request();
        client.apply_reply(&mut request.action, Reply::Poll(messages)).unwrap()
    }

    #[test]
    fn poll_advances_positions() {
        let mut client = Client::new(1, 0);
        client.assign_from_beginning(vec![7, 8]);
        let read = apply_poll(
            &mut client,
            vec![(7, vec![(0, Message::Value(1)), (3, Message::Value(2))])],
        );
        assert_eq!(read, [(7, 3)]);
        assert_eq!((client.position(7), client.position(8)), (Some(4), Some(0)));
    }

    #[test]
    fn assign_prefers_current_position_then_committed_offset_then_zero() {
        let mut client = Client::new(1, 0);
        client.assign_from_beginning(vec![1, 9]);
        apply_poll(&mut client, vec![(1, vec![(5, Message::Value(0))])]);
        let mut request = client.assign_request(vec![1, 2, 3]);
        client.apply_reply(&mut request.action, Reply::List(vec![(1, 2), (2, 40)])).unwrap();
        let positions = [1, 2, 3, 9].map(|key| client.position(key));
        assert_eq!(positions, [Some(6), Some(41), Some(0), None]);
    }

    #[test]
    fn unrequested_and_duplicate_keys_are_rejected() {
        let mut client = Client::new(1, 0);
        client.assign_from_beginning(vec![1]);
        let mut request = client.poll_request();
        for messages in [vec![(2, vec![])], vec![(1, vec![]), (1, vec![])]] {
            assert!(client.apply_reply(&mut request.action, Reply::Poll(messages)).is_err());
        }
    }
}
