//! A cache of the sorted segments in which recent reads ended. Most readers resume there, which
//! avoids a search through all segments.

use std::sync::Mutex;

use foldhash::HashMap;

use crate::lock::lock;
use crate::offset::{Offset, Position};
use crate::state::log::LogId;

/// The number of bookmarks at which the cache is cleared. Readers that stop leave stale bookmarks
/// behind.
const MAX_BOOKMARKS: usize = 14_000;

/// Maps a log and an offset to a journal position before which the log has no payload at or after
/// that offset. This stays true when segments are merged or deleted.
#[derive(Debug, Default)]
pub(super) struct ReadBookmarks(Mutex<HashMap<(LogId, Offset), Position>>);

impl ReadBookmarks {
    pub(super) fn take(&self, log_id: LogId, offset: Offset) -> Option<Position> {
        lock(&self.0).remove(&(log_id, offset))
    }

    pub(super) fn put(&self, log_id: LogId, offset: Offset, position: Position) {
        let mut bookmarks = lock(&self.0);
        if bookmarks.len() >= MAX_BOOKMARKS {
            bookmarks.clear();
        }
        bookmarks.insert((log_id, offset), position);
    }
}
