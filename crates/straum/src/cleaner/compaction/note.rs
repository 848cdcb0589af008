//! The checkpoint that a pass stores with the compacted prefix. It decides when tombstones expire.

use serde::{Deserialize, Serialize};
use straum_engine::Offset;

/// The maximum number of moments. A checkpoint is limited to 1 KiB.
const MAX_MOMENTS: usize = 16;

/// The checkpoint of a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// The end of the scanned range.
    pub end: Offset,
    /// When its compacted prefix replaced the records, in milliseconds since 1970.
    pub time_ms: u64,
    /// Offsets, each with the time (milliseconds since 1970) since which no value superseded by a
    /// tombstone before that offset is readable. Both increase.
    pub moments: Vec<(Offset, u64)>,
}

impl Note {
    /// Decodes a checkpoint. An unreadable one is empty, which only retains tombstones longer.
    pub fn of_bytes(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    /// Encodes the checkpoint.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default() // Numbers always serialize.
    }

    /// The offset below which tombstones may be deleted. A consumer of an older value has had
    /// `retention_ms` to read them.
    pub fn deletes_before(&self, now_ms: u64, retention_ms: u64) -> Offset {
        let mut moments = self.moments.iter().rev();
        let old = moments.find(|(_, at_ms)| at_ms.saturating_add(retention_ms) <= now_ms);
        old.map_or(0, |(before, _)| *before)
    }

    /// The checkpoint of the next pass, which scanned up to `end`. Passes within an eighth of
    /// `retention_ms` share the last one's moment, so a few moments suffice at any frequency.
    #[must_use]
    pub fn next(&self, end: Offset, now_ms: u64, retention_ms: u64) -> Self {
        let deletes_before = self.deletes_before(now_ms, retention_ms);
        let mut moments = self.moments.clone();
        moments.retain(|(before, _)| *before >= deletes_before);
        let at_ms = moments.last().map_or(now_ms, |(_, last_ms)| now_ms.max(*last_ms)); // The clock may have gone back.
        let part = |at_ms: u64| at_ms / (retention_ms / 8).max(1);
        moments.pop_if(|(_, last_ms)| part(*last_ms) == part(at_ms));
        moments.push((end, at_ms));
        moments.drain(..moments.len().saturating_sub(MAX_MOMENTS));
        Self { end, time_ms: now_ms, moments }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// KAFKA-4529. Passes come every 10 seconds, and each looks at one record more.
    #[test]
    fn a_deleted_key_can_be_seen_for_a_day_and_little_longer_however_often_passes_come() {
        let (mut note, mut longest_ms) = (Note::default(), 0);
        for pass in 1..30_000 {
            let now_ms = 10_000 * pass;
            let before = note.deletes_before(now_ms, DAY_MS);
            // The pass with number n was the first one to look at the record before offset n.
            assert!(before == 0 || now_ms - 10_000 * before >= DAY_MS, "{pass} {before}");
            longest_ms = longest_ms.max(now_ms - 10_000 * (before + 1));
            note = note.next(pass, now_ms, DAY_MS);
            assert!(note.to_bytes().len() <= 1_024 && note.moments.len() <= 10);
            assert_eq!(Note::of_bytes(&note.to_bytes()), note);
        }
        assert!((DAY_MS..=DAY_MS / 8 * 9).contains(&longest_ms), "{longest_ms}");
    }

    #[test]
    fn a_note_has_room_for_the_largest_numbers_and_for_any_change_of_the_configuration() {
        let mut note = Note::default();
        let start = u64::MAX / 2;
        for pass in 0..100 {
            note = note.next(start + pass, start + pass * 1_000, 8_000 + pass * 100_000);
        }
        assert!(note.to_bytes().len() <= 1_024, "{}", note.to_bytes().len());
    }

    #[test]
    fn a_clock_that_goes_back_lets_no_deleted_key_go_earlier() {
        let note = Note::default().next(5, 3 * DAY_MS, DAY_MS).next(9, DAY_MS, DAY_MS);
        assert_eq!(note.deletes_before(4 * DAY_MS - 1, DAY_MS), 0);
        assert_eq!(note.deletes_before(4 * DAY_MS, DAY_MS), 9);
    }
}
