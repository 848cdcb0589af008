//! Polls and commits, as both a single node and a node of a cluster carry them out on their engine.

use std::borrow::Cow;

use straum_engine::{Budget, Command, Engine, MAX_NAME_BYTES, Offset, OffsetCommitMode, Records};

/// The consumer group of all commits: Maelstrom knows no groups.
const GROUP: &str = "";

/// The cost of a message in a poll's reply beside its own bytes: its offset (up to 20 digits) and the punctuation around it.
const MESSAGE_OVERHEAD_BYTES: u64 = 24;

/// Reads each log from its offset on. Logs with nothing to return are left out.
///
/// All messages together cost at most `max_bytes`. Each log gets an equal share, and what it does not need is there for the
/// logs after it. Only the first message of all may cost more.
pub(crate) fn poll<'k, K: AsRef<str>>(
    engine: &Engine,
    offsets: &'k [(K, Offset)],
    max_bytes: u64,
) -> impl Iterator<Item = (&'k str, Records)> {
    let mut budget = Budget::new(max_bytes, MESSAGE_OVERHEAD_BYTES);
    let mut logs_left = offsets.len() as u64;
    offsets.iter().filter_map(move |(key, from)| {
        let share_bytes = budget.left_bytes() / logs_left;
        logs_left -= 1;
        let read = engine.read(key.as_ref(), *from, share_bytes, &mut budget)?;
        // Everything is in memory, where no read fails.
        Some((key.as_ref(), read.fetch().ok()?))
    })
}

/// The commands of a `commit_offsets`. A key that is too long for a log has no messages: there is nothing to commit.
pub(crate) fn commit_commands<'a>(offsets: &'a [(Cow<'_, str>, Offset)]) -> Vec<Command<'a>> {
    let possible = offsets.iter().filter(|(key, _)| key.len() <= MAX_NAME_BYTES);
    let commit = |(key, offset): &'a (Cow<'_, str>, Offset)| {
        let (log, offset, mode) = (&**key, *offset, OffsetCommitMode::Raise);
        Command::Commit { group: GROUP, log, offset, metadata: b"", mode }
    };
    possible.map(commit).collect()
}

/// The committed offsets of those keys that have one.
pub(crate) fn committed<'k, K: AsRef<str>>(
    engine: &Engine,
    keys: &'k [K],
) -> impl Iterator<Item = (&'k str, Offset)> {
    let keys = keys.iter().map(AsRef::as_ref);
    keys.filter_map(|key| Some((key, engine.committed(GROUP, key)?.offset)))
}

#[cfg(test)]
mod tests {
    use straum_engine::Now;

    use super::*;

    fn engine(logs: &[(&str, usize, usize)]) -> Engine {
        let mut engine = Engine::in_memory();
        for (key, messages, bytes) in logs {
            for _ in 0..*messages {
                engine.append(key, &vec![b'x'; *bytes]).unwrap();
            }
        }
        engine.sync(Now::default()).unwrap();
        engine
    }

    fn counts<'k>(
        engine: &Engine,
        offsets: &'k [(&str, Offset)],
        max_bytes: u64,
    ) -> Vec<(&'k str, usize)> {
        let found = poll(engine, offsets, max_bytes);
        found.map(|(key, records)| (key, records.iter().count())).collect()
    }

    #[test]
    fn what_fits_is_given_whole() {
        let engine = engine(&[("a", 3, 76), ("b", 5, 76)]);
        assert_eq!(
            counts(&engine, &[("a", 0), ("none", 0), ("b", 0)], 1_600),
            [("a", 3), ("b", 5)]
        );
    }

    #[test]
    fn what_small_logs_leave_goes_to_those_after_them() {
        let engine = engine(&[("a", 1, 76), ("b", 100, 76), ("c", 100, 76)]);
        assert_eq!(
            counts(&engine, &[("a", 0), ("b", 0), ("c", 0)], 2_100),
            [("a", 1), ("b", 10), ("c", 10)]
        );
    }

    #[test]
    fn a_reply_is_bounded_in_all_and_never_empty() {
        let keys: Vec<String> = (0..200).map(|n| n.to_string()).collect();
        let mut engine = Engine::in_memory();
        for key in &keys {
            engine.append(key, &vec![b'x'; 1 << 20]).unwrap();
        }
        engine.sync(Now::default()).unwrap();
        let offsets: Vec<_> = keys.into_iter().map(|key| (key, 0)).collect();
        assert_eq!(poll(&engine, &offsets, 1).count(), 1);
    }
}
