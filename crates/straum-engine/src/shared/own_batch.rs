//! The commands of this replica's own clients: those that wait, and the one batch that is under way.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::format::Batch;
use super::{Peer, Token};
use crate::command::Outcome;
use crate::errors::Refused;
use crate::state::instances::LAST_BATCH;

/// The largest batch, in bytes, unless its first request alone is larger.
const BATCH_BYTES: usize = 128 * 1024;

/// The largest size of all requests that wait, in bytes (64 MiB), unless there is only one.
const WAITING_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct OwnCommands {
    instance: u64,
    last_number: u64,
    /// The requests that wait, in the order in which they came.
    waiting: BTreeMap<u64, WaitingRequest>,
    /// The places of requests with one token.
    places: HashMap<Token, u64>,
    /// The number of requests so far.
    came: u64,
    /// The size of all requests that wait, in bytes.
    waiting_bytes: usize,
    frozen: Option<FrozenBatch>,
}

/// The commands of one request, or of several that stay in one batch.
#[derive(Debug)]
struct WaitingRequest {
    /// The tokens, each with its number of commands, in order.
    tokens: Vec<(Token, usize)>,
    payload: Vec<u8>,
}

/// The batch that is under way. Its commands never change, since others may have it already.
#[derive(Debug)]
struct FrozenBatch {
    number: u64,
    bytes: Arc<[u8]>,
    payload: Vec<u8>,
    /// The tokens, each with its number of commands, in order.
    tokens: Vec<(Token, usize)>,
    forwarded: Option<Forwarding>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Forwarding {
    pub(super) to: Peer,
    /// The time at which it is given up.
    pub(super) until_ns: u64,
}

impl OwnCommands {
    pub(super) fn new(instance: u64) -> Self {
        Self {
            instance,
            last_number: 0,
            waiting: BTreeMap::new(),
            places: HashMap::new(),
            came: 0,
            waiting_bytes: 0,
            frozen: None,
        }
    }

    /// # Errors
    /// [`Refused::Full`] if too much waits already.
    pub(super) fn push(
        &mut self,
        token: Token,
        payload: Vec<u8>,
        commands: usize,
    ) -> Result<(), Refused> {
        if !self.waiting.is_empty() && self.waiting_bytes + payload.len() > WAITING_BYTES {
            return Err(Refused::Full("too many requests wait for the store".into()));
        }
        self.push_all(vec![(token, commands)], payload);
        Ok(())
    }

    /// Adds commands that stay together, as bytes. Each token has its number of commands.
    pub(super) fn push_all(&mut self, tokens: Vec<(Token, usize)>, payload: Vec<u8>) {
        self.waiting_bytes += payload.len();
        if let [(token, _)] = tokens[..] {
            self.places.insert(token, self.came);
        }
        self.waiting.insert(self.came, WaitingRequest { tokens, payload });
        self.came += 1;
    }

    /// Whether there is room for more requests.
    pub(super) fn wants_more(&self) -> bool {
        self.waiting_bytes < 8 * BATCH_BYTES
    }

    /// Drops a request, if it is in no batch yet.
    pub(super) fn forget(&mut self, token: Token) {
        if let Some(place) = self.places.remove(&token)
            && let Some(request) = self.waiting.remove(&place)
        {
            self.waiting_bytes -= request.payload.len();
        }
    }

    /// Whether a batch is under way, or could be.
    pub(super) fn has_something(&self) -> bool {
        self.frozen.is_some() || !self.waiting.is_empty()
    }

    pub(super) fn forwarded(&self) -> Option<Forwarding> {
        self.frozen.as_ref()?.forwarded
    }

    pub(super) fn forward(&mut self, forwarded: Option<Forwarding>) {
        if let Some(frozen) = &mut self.frozen {
            frozen.forwarded = forwarded;
        }
    }

    /// The batch under way. If there is none, freezes one, if any request waits.
    pub(super) fn freeze(&mut self) -> Option<Arc<[u8]>> {
        if self.frozen.is_none() && !self.waiting.is_empty() {
            self.frozen = Some(self.take_waiting());
        }
        Some(Arc::clone(&self.frozen.as_ref()?.bytes))
    }

    pub(super) fn under_way(&self) -> Option<Batch<'_>> {
        let FrozenBatch { number, payload, .. } = self.frozen.as_ref()?;
        Some(Batch { instance: self.instance, number: *number, payload })
    }

    fn take_waiting(&mut self) -> FrozenBatch {
        let mut payload = Vec::new();
        let mut tokens = Vec::new();
        while let Some(request) = self.waiting.first_entry()
            && (payload.is_empty() || payload.len() + request.get().payload.len() <= BATCH_BYTES)
        {
            let request = request.remove();
            for (token, _) in &request.tokens {
                self.places.remove(token);
            }
            self.waiting_bytes -= request.payload.len();
            payload.extend_from_slice(&request.payload);
            tokens.extend(request.tokens);
        }
        debug_assert_eq!(
            self.waiting_bytes,
            self.waiting.values().map(|request| request.payload.len()).sum()
        );
        self.last_number += 1;
        let number = self.last_number;
        let batch = Batch { instance: self.instance, number, payload: &payload };
        let bytes = batch.to_bytes().into();
        FrozenBatch { number, bytes, payload, tokens, forwarded: None }
    }

    pub(super) fn is_of(&self, instance: u64) -> bool {
        self.instance == instance
    }

    /// Whether a batch ends this instance: others have put it, because they take this replica for dead.
    pub(super) fn is_ended_by(&self, batch: &Batch<'_>) -> bool {
        batch.instance == self.instance && batch.number == LAST_BATCH
    }

    /// Notes a batch that has taken effect. If it is the one under way, adds the outcomes of its requests.
    pub(super) fn applied(
        &mut self,
        batch: &Batch<'_>,
        results: &[Outcome],
        outcomes: &mut Vec<(Token, Outcome)>,
    ) {
        let ours = |frozen: &mut FrozenBatch| {
            (batch.instance, batch.number) == (self.instance, frozen.number)
        };
        let Some(frozen) = self.frozen.take_if(ours) else { return };
        let mut results = results.iter();
        for (token, commands) in &frozen.tokens {
            let results = results.by_ref().take(*commands);
            outcomes.extend(results.map(|outcome| (*token, *outcome)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::bytes::put_command;
    use crate::command::{Append, Command};

    fn request(own: &mut OwnCommands, token: Token, bytes: usize) -> Result<(), Refused> {
        let mut payload = Vec::new();
        put_command(&Command::Append(Append::record("k", &vec![0; bytes])), &mut payload);
        own.push(token, payload, 1)
    }

    #[test]
    fn what_waits_is_bounded_in_bytes_but_one_request_is_always_taken() {
        let mut own = OwnCommands::new(1);
        request(&mut own, 1, WAITING_BYTES + 1).unwrap();
        assert!(matches!(request(&mut own, 2, 1), Err(Refused::Full(_))));
        own.forget(1);
        request(&mut own, 3, 1).unwrap();
    }

    #[test]
    fn what_is_forgotten_is_in_no_batch() {
        let mut own = OwnCommands::new(1);
        for token in 0..10 {
            request(&mut own, token, 1).unwrap();
        }
        (0..10).filter(|token| token % 2 == 0).for_each(|token| own.forget(token));
        own.forget(77);
        own.freeze();
        let payload = own.under_way().unwrap().payload.to_vec();
        let batch = Batch { instance: 1, number: 1, payload: &payload };
        let mut outcomes = Vec::new();
        own.applied(&batch, &[Outcome::Done; 5], &mut outcomes);
        assert_eq!(outcomes.iter().map(|(token, _)| *token).collect::<Vec<_>>(), [1, 3, 5, 7, 9]);
    }
}
