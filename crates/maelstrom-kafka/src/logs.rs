//! Polls and offset commits on an engine, shared by single nodes and cluster nodes.

use std::borrow::Cow;

use straum_engine::{
    Command, Engine, MAX_NAME_BYTES, Offset, OffsetCommitMode, Payloads, ReadBudget,
};

/// The consumer group of all offset commits. Maelstrom has no groups.
const GROUP: &str = "";

/// The overhead of a message in a poll reply: its offset (up to 20 digits) and the punctuation
/// around it.
const MESSAGE_OVERHEAD_BYTES: u64 = 24;

/// Reads each log from the given offset. Logs with nothing to return are omitted.
///
/// The messages total at most `max_bytes`, except that the very first message may exceed the limit.
/// Each log gets an equal portion of the limit, and what a log does not use passes to later logs.
pub(crate) fn poll_logs<'k, K: AsRef<str>>(
    engine: &Engine,
    offsets: &'k [(K, Offset)],
    max_bytes: u64,
) -> impl Iterator<Item = (&'k str, Payloads)> {
    let mut budget = ReadBudget::new(max_bytes, MESSAGE_OVERHEAD_BYTES);
    let mut remaining_logs = offsets.len() as u64;
    offsets.iter().filter_map(move |(key, from)| {
        let portion_bytes = budget.remaining_bytes() / remaining_logs;
        remaining_logs -= 1;
        let read = engine.read(key.as_ref(), *from, portion_bytes, &mut budget)?;
        // All data is in memory, so the read cannot fail.
        Some((key.as_ref(), read.fetch().ok()?))
    })
}

/// Returns the commands for a `commit_offsets`. Keys that are too long to be log names have no
/// messages and are skipped.
pub(crate) fn commit_commands<'a>(offsets: &'a [(Cow<'_, str>, Offset)]) -> Vec<Command<'a>> {
    offsets
        .iter()
        .filter(|(key, _)| key.len() <= MAX_NAME_BYTES)
        .map(|(key, offset)| Command::CommitOffset {
            group: GROUP,
            log: key,
            offset: *offset,
            metadata: b"",
            mode: OffsetCommitMode::Advance,
        })
        .collect()
}

/// Returns the committed offset of each key that has one.
pub(crate) fn committed_offsets<'k, K: AsRef<str>>(
    engine: &Engine,
    keys: &'k [K],
) -> impl Iterator<Item = (&'k str, Offset)> {
    let keys = keys.iter().map(AsRef::as_ref);
    keys.filter_map(|key| Some((key, engine.committed_offset(GROUP, key)?.offset)))
}

#[cfg(test)]
mod tests {
    use straum_engine::Now;

    use super::*;

    fn engine_with_logs(logs: &[(&str, usize, usize)]) -> Engine {
        let mut engine = Engine::in_memory();
        for (key, messages, bytes) in logs {
            for _ in 0..*messages {
                engine.append(key, &vec![b'x'; *bytes]).unwrap();
            }
        }
        engine.sync(Now::default()).unwrap();
        engine
    }

    fn polled_message_counts<'k>(
        engine: &Engine,
        offsets: &'k [(&str, Offset)],
        max_bytes: u64,
    ) -> Vec<(&'k str, usize)> {
        let polled = poll_logs(engine, offsets, max_bytes);
        polled.map(|(key, payloads)| (key, payloads.iter().count())).collect()
    }

    #[test]
    fn poll_returns_everything_within_budget() {
        let engine = engine_with_logs(&[("a", 3, 76), ("b", 5, 76)]);
        assert_eq!(
            polled_message_counts(&engine, &[("a", 0), ("none", 0), ("b", 0)], 1_600),
            [("a", 3), ("b", 5)]
        );
    }

    #[test]
    fn unused_portion_passes_to_later_logs() {
        let engine = engine_with_logs(&[("a", 1, 76), ("b", 100, 76), ("c", 100, 76)]);
        assert_eq!(
            polled_message_counts(&engine, &[("a", 0), ("b", 0), ("c", 0)], 2_100),
            [("a", 1), ("b", 10), ("c", 10)]
        );
    }

    #[test]
    fn poll_over_budget_returns_exactly_one_message() {
        let keys: Vec<String> = (0..200).map(|n| n.to_string()).collect();
        let mut engine = Engine::in_memory();
        for key in &keys {
            engine.append(key, &vec![b'x'; 1 << 20]).unwrap();
        }
        engine.sync(Now::default()).unwrap();
        let offsets: Vec<_> = keys.into_iter().map(|key| (key, 0)).collect();
        assert_eq!(poll_logs(&engine, &offsets, 1).count(), 1);
    }
}
