//! Tests of `dump`, and of the dump of what a repair gives up.

use straum_engine::admin::{self, AdminError, CommandSummary, DumpItem, LostItem, Quarantine};
use straum_engine::{Append, Command};

use super::journal::{Location, format, topic_log};
use super::{
    corrupt_at, current_issuer, destroy, end_transaction, first_append, populate, repair,
    sort_active_segment, without_newest_segments,
};

/// Returns the payloads and the changes as lines.
fn dump_lost(
    location: &Location,
    quarantine: Option<Quarantine>,
) -> Result<Vec<String>, AdminError> {
    let mut lines = Vec::new();
    admin::dump_lost(&location.storage(), quarantine, &format(), &mut |item| {
        lines.extend(match item {
            LostItem::Payload(payload) => {
                let text = String::from_utf8_lossy(&payload.bytes[2..payload.bytes.len().min(30)]);
                let mark = if payload.is_undecided { "?" } else { "" };
                Some(format!("{}{}{mark}", payload.log, text.trim_end()))
            }
            LostItem::Change { command, .. } => {
                Some(format!("{} {}", command.kind, command.name.unwrap_or("")))
            }
            LostItem::SortedEntries(_) | LostItem::Damage(_) => None,
        });
        Ok(())
    })?;
    Ok(lines)
}

#[test]
fn later_records_and_changes_are_listed_before_and_after_the_repair() {
    for is_bucket in [false, true] {
        let (location, mut journal, _) = populate(is_bucket, 1, 0);
        let log = &topic_log(1, 0);
        journal.append(log, b"p0 kept");
        assert_eq!(dump_lost(&location, None).unwrap(), [""; 0]);
        journal.append(log, b"p0 LOST");
        // In a bucket, this payload goes to a data object.
        let padding = " ".repeat(if is_bucket { 70_000 } else { 0 });
        journal.append(log, format!("p0 large{padding}").as_bytes());
        for (payload, is_commit) in [("d\x01 aborted", false), ("d\x01 committed", true)] {
            let issuer = current_issuer(&journal);
            let append = first_append(issuer, log, payload.as_bytes());
            journal.write(&[append, append, end_transaction(issuer, is_commit)]);
        }
        journal.write(&[first_append(current_issuer(&journal), log, b"d\x01 open")]);
        journal.write(&[Command::DeleteTopic { register: "topic/t2" }]);
        let kind = if is_bucket { "entry/" } else { ".wal" };
        let corrupt = destroy(&without_newest_segments(&location, usize::MAX), kind, b"LOST");

        let before = dump_lost(&corrupt, None).unwrap();
        let quarantine = repair(&corrupt);
        let mut repaired = corrupt.start(false).unwrap();
        if is_bucket {
            repaired.collect_garbage();
        }

        let expected = [
            "t1-0 large",
            "abort_transaction x",
            "t1-0 committed",
            "commit_transaction x",
            "t1-0 open?",
            "delete_topic topic/t2",
        ];
        assert_eq!(before[..expected.len()], expected);
        assert_eq!(dump_lost(&corrupt, Some(quarantine)).unwrap(), before);
        let missing = dump_lost(&corrupt, Some("quarantine/98-99".parse().unwrap()));
        assert!(matches!(missing, Err(AdminError::NoQuarantine(_))), "{missing:?}");
    }
}

#[test]
fn records_of_a_segment_whose_snapshot_is_corrupt_are_listed() {
    let (location, mut journal, _) = populate(false, 1, 0);
    let filler = &topic_log(2, 0);
    sort_active_segment(&location, &mut journal, filler);
    journal.write(&[Command::Append(Append::new(&topic_log(1, 0), b"p0 sorted"))]);
    let newest = sort_active_segment(&location, &mut journal, filler);
    journal.append(&topic_log(1, 0), b"p0 unsorted");
    journal.shut_down();
    let corrupt = corrupt_at(&location, &newest, b"topic/t1");

    let quarantine = repair(&corrupt);

    let mut lines = dump_lost(&corrupt, Some(quarantine)).unwrap();
    lines.retain(|line| line.starts_with("t1-0"));
    assert_eq!(lines, ["t1-0 sorted", "t1-0 unsorted"]);
}

#[test]
fn dump_lists_segments_and_then_entries() {
    for is_bucket in [false, true] {
        let (location, mut journal, _) = populate(is_bucket, 9, 40);
        journal.write(&[Command::Truncate { log: &topic_log(1, 1), before: 1 }]);
        let mut next = 0;
        let mut last_command = String::new();
        admin::dump(&location.storage(), &format(), &mut |item| {
            match item {
                DumpItem::Segment { positions, .. } => {
                    assert_eq!(std::mem::replace(&mut next, positions.end), positions.start);
                }
                DumpItem::Entry { position, .. } => {
                    assert_eq!(std::mem::replace(&mut next, position + 1), position);
                }
                DumpItem::Command(CommandSummary { kind, log: Some(log), .. }) => {
                    last_command = format!("{kind} {log}");
                }
                _ => {}
            }
            Ok(())
        })
        .unwrap();
        assert_eq!(last_command, "truncate t1-1");
    }
}
