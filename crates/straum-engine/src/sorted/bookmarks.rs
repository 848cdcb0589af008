//! The sorted segments in which the last reads have ended. Most readers go on there, and need no search through all segments.

use std::sync::Mutex;

use foldhash::HashMap;

use crate::lock::lock;
use crate::offset::{Offset, Position};
use crate::state::log::LogId;

/// The number of bookmarks at which all are forgotten: readers that have ended leave theirs behind.
const MOST_BOOKMARKS: usize = 14_000;

/// For a log and an offset, a position before which the log has no record from that offset on. That stays true, however segments are
/// merged and removed.
#[derive(Debug, Default)]
pub(super) struct Bookmarks(Mutex<HashMap<(LogId, Offset), Position>>);

impl Bookmarks {
    pub(super) fn take(&self, log: LogId, offset: Offset) -> Option<Position> {
        lock(&self.0).remove(&(log, offset))
    }

    pub(super) fn put(&self, log: LogId, offset: Offset, position: Position) {
        let mut all = lock(&self.0);
        if all.len() >= MOST_BOOKMARKS {
            all.clear();
        }
        all.insert((log, offset), position);
    }
}
