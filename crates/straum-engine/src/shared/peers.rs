//! The state of the other replicas: which one creates entries, and which ones are silent. These are hints that make
//! things fast. Nothing that must be true depends on them.

use super::store_latency::RoundTrip;
use super::{MILLISECOND_NS, Peer, SECOND_NS};

/// A peer may be unable to forward if it was silent for this time, and for this many own entries.
const SILENCE_NS: u64 = 1_200 * MILLISECOND_NS;
const SILENT_ENTRIES: u32 = 6;

/// A replica that has received this many entries from a peer, and has sent it nothing for this time, sends it a sign of
/// life.
const ALIVE_NS: u64 = SECOND_NS / 2;
const ALIVE_TELLS: u32 = 4;

#[derive(Debug)]
pub(super) struct Peers {
    known: Vec<PeerState>,
    /// The peer that sent the newest entry, and the time when it came.
    combiner: Option<(Peer, u64)>,
    /// Whether the newest entries of others had to be read from the store, since no message came.
    pub(super) untold: bool,
}

#[derive(Clone, Debug, Default)]
struct PeerState {
    /// Whether there is such a peer now.
    is_there: bool,
    heard_at_ns: u64,
    /// The number of own entries since its last message.
    created_since_heard: u32,
    sent_at_ns: u64,
    /// The number of entries that it sent since our last message to it.
    tells_since_sent: u32,
    /// No batch is forwarded to it before this time.
    distrusted_until_ns: u64,
}

impl Peers {
    pub(super) fn new(now_ns: u64, count: u32) -> Self {
        let known = vec![PeerState::new(now_ns); count as usize];
        Self { known, combiner: None, untold: false }
    }

    pub(super) fn comes(&mut self, peer: Peer, now_ns: u64) {
        let index = peer.0 as usize;
        if self.known.len() <= index {
            self.known.resize(index + 1, PeerState::default());
        }
        self.known[index] = PeerState::new(now_ns);
    }

    pub(super) fn goes(&mut self, peer: Peer) {
        self.combiner.take_if(|(combiner, _)| *combiner == peer);
        if let Some(known) = self.of(peer) {
            known.is_there = false;
        }
    }

    pub(super) fn all(&self) -> Vec<Peer> {
        let known = (0..).zip(&self.known).filter(|(_, known)| known.is_there);
        known.map(|(index, _)| Peer(index)).collect()
    }

    pub(super) fn are_there(&self) -> bool {
        self.known.iter().any(|known| known.is_there)
    }

    fn of(&mut self, peer: Peer) -> Option<&mut PeerState> {
        self.known.get_mut(peer.0 as usize).filter(|known| known.is_there)
    }

    /// Notes a message. False if there is no such peer.
    pub(super) fn heard(&mut self, peer: Peer, now_ns: u64) -> bool {
        let Some(known) = self.of(peer) else { return false };
        known.heard_at_ns = now_ns;
        known.created_since_heard = 0;
        true
    }

    /// Notes that a peer has sent a new entry, which it has created.
    pub(super) fn created(&mut self, peer: Peer, now_ns: u64) {
        self.combiner = Some((peer, now_ns));
        self.untold = false;
        if let Some(known) = self.of(peer) {
            known.tells_since_sent += 1;
        }
    }

    /// Notes that this replica has created an entry, and sends it to all.
    pub(super) fn we_created(&mut self, now_ns: u64) {
        self.combiner = None;
        for known in &mut self.known {
            known.created_since_heard += 1;
            known.sent(now_ns);
        }
    }

    pub(super) fn sent(&mut self, peer: Peer, now_ns: u64) {
        if let Some(known) = self.of(peer) {
            known.sent(now_ns);
        }
    }

    pub(super) fn distrust(&mut self, peer: Peer, until_ns: u64) {
        if let Some(known) = self.of(peer) {
            known.distrusted_until_ns = until_ns;
        }
    }

    /// The peer to forward to: one that created an entry within the last `fresh_ns`, and so will probably create the
    /// next one.
    pub(super) fn combiner(&self, now_ns: u64, fresh_ns: u64) -> Option<Peer> {
        let (peer, heard_at_ns) = self.combiner?;
        let known = self.known.get(peer.0 as usize)?;
        let fresh = now_ns < heard_at_ns + fresh_ns;
        (fresh && known.distrusted_until_ns <= now_ns).then_some(peer)
    }

    /// The time before a known entry is read from the store: its creator may be about to send it.
    pub(super) fn courtesy_ns(&self, trip: &RoundTrip) -> u64 {
        if self.untold { 0 } else { trip.mean_ns.clamp(2 * MILLISECOND_NS, SECOND_NS / 2) }
    }

    /// Whether a peer may want to forward to this replica, and cannot.
    pub(super) fn anybody_silent(&self, now_ns: u64) -> bool {
        self.known.iter().any(|known| {
            known.is_there
                && known.created_since_heard >= SILENT_ENTRIES
                && now_ns >= known.heard_at_ns + SILENCE_NS
        })
    }

    /// A peer that needs a sign of life from this replica.
    pub(super) fn worried(&self, now_ns: u64) -> Option<Peer> {
        let worried = |known: &PeerState| {
            known.is_there
                && known.tells_since_sent >= ALIVE_TELLS
                && now_ns >= known.sent_at_ns + ALIVE_NS
        };
        let index = self.known.iter().position(worried)?;
        u32::try_from(index).ok().map(Peer)
    }
}

impl PeerState {
    fn new(now_ns: u64) -> Self {
        Self { is_there: true, heard_at_ns: now_ns, sent_at_ns: now_ns, ..Self::default() }
    }

    fn sent(&mut self, now_ns: u64) {
        self.sent_at_ns = now_ns;
        self.tells_since_sent = 0;
    }
}
