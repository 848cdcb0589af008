//! Hand-written histories and their verdicts: the example and near miss of each anomaly in
//! `docs/checker/anomalies.md`, followed by edge cases.

mod notation;

use straum_check::checker::{Finding, Validity, Verdict, check};

use crate::simulation::finding_names;

fn check_history(text: &str) -> Verdict {
    let (history, availability) = notation::parse(text);
    check(&history, availability)
}

fn anomaly_names(text: &str) -> Vec<&'static str> {
    finding_names(&check_history(text))
}

/// Returns the history's only finding, which must have exactly one anomaly.
fn single_finding(text: &str) -> Finding {
    let [finding] = check_history(text).findings.try_into().unwrap();
    assert_eq!(finding.count, 1);
    assert_eq!(finding.examples.len(), 1);
    finding
}

/// Returns each anomaly in `docs/checker/anomalies.md`, with its example and its near miss, if any.
fn documented_examples() -> Vec<(&'static str, Vec<&'static str>)> {
    let page = include_str!("../../../../docs/checker/anomalies.md");
    let sections = page.split("\n## `").skip(1);
    let sections = sections.map(|section| {
        let (name, text) = section.split_once('`').unwrap();
        let blocks = text.split("```history\n").skip(1);
        (name, blocks.map(|block| block.split_once("```").unwrap().0).collect())
    });
    sections.collect()
}

#[test]
fn documented_examples_have_their_anomaly() {
    for (name, histories) in documented_examples() {
        let verdict = check_history(histories[0]);
        assert!(finding_names(&verdict).contains(&name), "{name}: {verdict:#?}");
        assert_eq!(verdict.validity, Validity::Invalid, "{name}");
    }
}

#[test]
fn documented_near_misses_are_valid() {
    let near_misses = documented_examples().into_iter().filter_map(|(name, histories)| {
        let near_miss = *histories.get(1)?;
        Some((name, near_miss))
    });
    let mut count = 0;
    for (name, near_miss) in near_misses {
        let verdict = check_history(near_miss);
        assert_eq!(verdict.findings, [], "{name}");
        assert_eq!(verdict.validity, Validity::Valid, "{name}");
        count += 1;
    }
    assert_eq!(count, 47);
}

/// Appends operations to a valid history in which a share group has consumed offset 0.
fn queue_history(operations: &str) -> String {
    format!(
        "p0@n0 send k 6 -> ok 0
         p1@n0 acquire -> ok k:0=6x1
         p1@n0 accept k:0 -> ok
         p0@n0 send k 7 -> ok 1
         {}
         last p9@n0 poll k:0 -> ok k 0=6 1=7
         last p9@n0 lag -> ok k:0",
        operations.replace("; ", "\n")
    )
}

#[test]
fn every_record_of_a_drained_queue_is_accepted_or_has_a_dead_letter() {
    for (operations, expected) in [
        ("", &["share-lost"][..]),
        ("p1@n0 acquire -> ok k:1=7x1; p1@n0 accept k:1 -> fail", &["share-lost"]),
        ("p1@n0 acquire -> ok k:1=7x1; p1@n0 gap k:1 -> ok", &["share-lost"]),
        ("p1@n0 acquire -> ok k:1=7x5; p1@n0 release k:1 -> ok", &["dead-letter-lost"]),
        ("p1@n0 acquire -> info; p9@n0 dead-letters -> ok k:1=7x5", &[]),
        ("p1@n0 acquire -> info; p9@n0 dead-letters -> ok k:1=7x4", &["dead-letter-spurious"]),
        ("p1@n0 accept k:1 -> info; p9@n0 dead-letters -> ok k:1=7x5", &[]),
        ("p1@n0 accept k:1 -> ok; p2@n0 reject k:1 -> ok", &["double-ack"]),
        ("p1@n0 acquire -> ok k:1=6x1; p1@n0 accept k:1 -> ok", &["garbage-read"]),
        ("p1@n0 accept k:1 -> ok +1; p2@n0 acquire -> ok k:1=7x2", &[]),
        ("unfinished", &[]),
    ] {
        assert_eq!(anomaly_names(&queue_history(operations)), expected, "{operations}");
    }
}

#[test]
fn share_group_must_skip_aborted_records() {
    let aborted = "p0@n0 send k 7 in t1 -> ok 0
         p0@n0 end aborts in t1 -> ok
         last p9@n0 poll k:0 -> ok k 0=7
         last p9@n0 lag -> ok k:0";
    assert_eq!(check_history(aborted).findings, []);
    assert_eq!(anomaly_names(&format!("{aborted}\np1@n0 acquire -> ok k:0=7x1")), ["G1a"]);
}

#[test]
fn queue_that_acknowledged_nothing_is_inconclusive() {
    let verdict = check_history(
        "p0@n0 send k 7 -> ok 0
         p1@n0 acquire -> ok
         last p9@n0 poll k:0 -> ok k 0=7
         last p9@n0 lag -> ok k:0
         last p9@n0 dead-letters -> ok k:0=7x5",
    );
    assert_eq!(verdict.validity, Validity::Unknown);
}

#[test]
fn lost_write_report_names_key_offset_and_operations() {
    let finding = single_finding(
        "p0@n0 send 7 1 -> ok 0
         p0@n0 send 7 42 -> ok 1
         p3@n1 poll 7:2 -> ok
         p4@n1 poll 7:0 -> ok 7 0=1
         p0@n0 send 7 3 -> ok 5
         p2@n1 poll 7:2 -> ok 7 5=3",
    );
    let [anomaly] = finding.examples.try_into().unwrap();
    assert_eq!(
        anomaly.text,
        "key \"7\": message 42 was acknowledged at offset 1 (op 1, process 0 on n0), but no poll \
         returned it, although a poll reached offset 5 (op 5, process 2 on n1)"
    );
    assert_eq!(anomaly.evidence, [1, 5]);
    assert_eq!(anomaly.at_ns, 55);
    assert_eq!(anomaly.key, Some(0));
}

#[test]
fn lost_write_evidence_is_first_poll_past_it() {
    let finding = single_finding(
        "p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 5
         p0@n0 send k 3 -> ok 9
         p1@n0 poll k:9 -> ok k 9=3
         p2@n0 poll k:5 -> ok k 5=2 9=3",
    );
    assert_eq!(finding.name, "lost-write");
    assert_eq!(finding.examples[0].evidence, [0, 3]);
}

#[test]
fn failed_send_that_succeeds_on_retry_is_valid() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> fail
         p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn overwritten_acknowledged_message_is_lost_write() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 send k 2 -> ok 0
         p2@n0 poll k:0 -> ok k 0=2",
    );
    assert_eq!(names, ["lost-write", "inconsistent-offsets"]);
}

#[test]
fn unfinished_run_reports_lost_writes_but_not_unseen_ones() {
    let names = anomaly_names(
        "unfinished
         p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 1
         p1@n0 poll k:1 -> ok k 1=2",
    );
    assert_eq!(names, ["lost-write"]);
    let verdict = check_history(
        "unfinished
         p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 1
         p1@n0 poll k:0 -> ok k 0=1",
    );
    assert_eq!(names_and_validity(&verdict), (vec![], Validity::Unknown));
}

fn names_and_validity(verdict: &Verdict) -> (Vec<&'static str>, Validity) {
    (finding_names(verdict), verdict.validity)
}

#[test]
fn message_read_at_different_offset_is_duplicate_not_lost() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 4=1
         p1@n0 poll k:5 -> ok",
    );
    assert_eq!(names, ["duplicate", "poll-skip"]);
}

#[test]
fn messages_from_indefinite_poll_are_ignored() {
    let verdict = check_history(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> info k 0=99
         p2@n0 poll k:0 -> ok k 0=1",
    );
    assert_eq!(names_and_validity(&verdict), (vec![], Validity::Valid));
}

#[test]
fn value_sent_to_another_key_is_garbage_read() {
    let finding = single_finding(
        "p0@n0 send k 1 -> ok 0
         p0@n0 send l 2 -> ok 0
         p1@n0 poll k:0 l:0 -> ok k 0=1 1=2 l 0=2",
    );
    assert_eq!(finding.name, "garbage-read");
}

#[test]
fn deleted_log_must_stay_deleted_and_recreated_log_start_empty() {
    let after = |operation: &str| {
        anomaly_names(&format!(
            "p0@n0 send k 1 -> ok 0
             p1@n0 poll k:0 -> ok k 0=1
             p1@n0 delete k -> ok +1
             p1@n0 poll -k:0 -> ok -k 0=1
             {operation}"
        ))
    };
    assert_eq!(after("p1@n0 latest -k -> ok -k:1"), ["resurrected-topic"]);
    assert_eq!(after("p1@n0 latest -k -> fail\np1@n0 latest k -> ok k:0"), [""; 0]);
    assert_eq!(after("p1@n0 latest k -> ok k:1"), ["resurrected-topic"]);
    assert_eq!(after("p0@n0 send k 2 -> ok 0\np1@n0 latest k -> ok k:1"), ["unseen"]);
    assert_eq!(after("p1@n0 assign k -> ok k:0"), ["phantom-commit"]);
}

#[test]
fn unread_message_in_deleted_log_is_not_lost() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 delete k -> ok
         p0@n0 send l 2 -> ok 0
         p1@n0 poll l:0 -> ok l 0=2",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn value_read_before_send_is_garbage_read() {
    let finding = single_finding(
        "p1@n0 poll k:0 -> ok k 0=1
         p0@n0 send k 1 -> ok 0",
    );
    assert_eq!(finding.name, "garbage-read");
}

#[test]
fn foreign_json_is_garbage_read_and_occupies_its_offset() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1 1=\"x\"
         p2@n0 poll k:0 -> ok k 0=\"x\" 1=1",
    );
    assert_eq!(names, ["garbage-read", "inconsistent-offsets", "duplicate"]);
}

#[test]
fn poll_skip_is_reported_regardless_of_write_time() {
    let names = anomaly_names(
        "p0@n0 send k 2 -> ok 1
         p1@n0 poll k:0 -> ok k 1=2
         p0@n0 send l 9 -> ok 0
         p2@n0 send k 1 -> ok 0
         p3@n0 poll k:0 l:0 -> ok k 0=1 1=2 l 0=9",
    );
    assert_eq!(names, ["poll-skip"]);
}

#[test]
fn poll_without_offset_is_checked_against_previous_position() {
    let before = "p0@n0 send k 1 -> ok 0
                  p0@n0 send k 2 -> ok 1
                  p0@n0 send k 3 -> ok 2
                  p2@n0 poll k:0 -> ok k 0=1 1=2 2=3
                  p2@n0 assign k l -> ok\n";
    let verdicts = [
        ("p2@n0 poll -> ok k 2=3", vec!["nonmonotonic-poll"]),
        ("p2@n0 assign k -> ok\np2@n0 poll -> ok k 2=3", vec!["nonmonotonic-poll"]),
        ("p2@n0 assign k -> info\np2@n0 poll -> ok k 2=3", vec!["nonmonotonic-poll"]),
        ("p2@n0 assign l -> ok\np2@n0 poll -> ok k 2=3", vec![]),
        ("p2@n0 assign k from beginning -> ok\np2@n0 poll -> ok k 2=3", vec![]),
        ("p3@n0 poll -> ok k 2=3", vec![]),
    ];
    for (after, expected) in verdicts {
        assert_eq!(anomaly_names(&format!("{before}{after}")), expected, "{after}");
    }
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 1
         p0@n0 send k 3 -> ok 2
         p2@n0 poll -> ok k 0=1
         p2@n0 poll -> ok k 2=3
         p3@n0 poll k:1 -> ok k 1=2 2=3",
    );
    assert_eq!(names, ["poll-skip"]);
}

#[test]
fn requested_offset_overrides_previous_position() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 1
         p1@n0 poll k:0 -> ok k 0=1 1=2
         p1@n0 poll k:1 -> ok k 1=2",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn repeated_offset_within_poll_is_nonmonotonic() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1 0=1",
    );
    assert_eq!(names, ["int-nonmonotonic-poll"]);
}

#[test]
fn each_gap_within_poll_is_counted() {
    let verdict = check_history(
        "p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> ok 1
         p0@n0 send k 3 -> ok 2
         p0@n0 send k 4 -> ok 3
         p0@n0 send k 5 -> ok 4
         p1@n0 poll k:0 -> ok k 0=1 2=3 4=5
         p2@n0 poll k:0 -> ok k 0=1 1=2 2=3 3=4 4=5",
    );
    assert_eq!(finding_names(&verdict), ["int-poll-skip"]);
    assert_eq!(verdict.findings[0].count, 2);
    assert_eq!(verdict.findings[0].examples[1].evidence, [3, 5]);
}

#[test]
fn offset_fetched_before_its_commit_is_phantom_commit() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1
         p2@n0 assign k -> ok k:0
         p1@n0 commit k:0 -> ok",
    );
    assert_eq!(names, ["phantom-commit"]);
}

#[test]
fn indefinite_commit_may_be_visible() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1
         p1@n0 commit k:0 -> info
         p2@n0 assign k -> ok k:0
         p2@n0 commit k:0 -> ok",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn disappearing_committed_offset_is_regression() {
    let finding = single_finding(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1
         p1@n0 commit k:0 -> ok
         p2@n0 assign k -> ok k:0
         p2@n0 assign k -> ok",
    );
    assert_eq!(finding.name, "nonmonotonic-commit");
    assert_eq!(finding.examples[0].evidence, [3, 4]);
}

#[test]
fn offset_fetch_may_omit_unrequested_keys() {
    let names = anomaly_names(
        "p0@n0 send k 1 -> ok 0
         p1@n0 poll k:0 -> ok k 0=1
         p1@n0 commit k:0 -> ok
         p1@n0 assign l -> ok
         last p1@n0 assign l -> ok",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn lower_commit_must_not_rewind_offset() {
    let before = "p0@n0 send k 1 -> ok 0
                  p0@n0 send k 2 -> ok 1
                  p1@n0 poll k:0 -> ok k 0=1 1=2
                  p1@n0 commit k:1 -> ok
                  p1@n0 commit k:0 -> ok\n";
    assert_eq!(anomaly_names(&format!("{before} p1@n0 assign k -> ok k:1")), [""; 0]);
    assert_eq!(
        anomaly_names(&format!("{before} p1@n0 assign k -> ok k:0")),
        ["nonmonotonic-commit"]
    );
}

#[test]
fn final_offset_fetch_of_each_node_must_include_earlier_commits() {
    let before = "p0@n0 send k 1 -> ok 0
                  p1@n0 poll k:0 -> ok k 0=1
                  p1@n0 commit k:0 -> ok
                  p2@n0 assign k -> ok
                  last p3@n1 assign k -> ok\n";
    assert_eq!(anomaly_names(before), ["lost-commit"]);
    assert_eq!(anomaly_names(&format!("{before} last p4@n1 assign k -> ok k:0")), [""; 0]);
    assert_eq!(anomaly_names(&format!("{before} last p4@n1 assign k -> info")), ["lost-commit"]);
    assert_eq!(anomaly_names(&format!("{before} last p4@n0 assign k -> ok k:0")), ["lost-commit"]);
    let during = "p0@n0 send k 1 -> ok 0
                  p1@n0 poll k:0 -> ok k 0=1
                  last p3@n1 assign k -> ok +3
                  p1@n0 commit k:0 -> ok";
    assert_eq!(anomaly_names(during), [""; 0]);
    let in_flight = "p0@n0 send k 1 -> ok 0
                     p1@n0 poll k:0 -> ok k 0=1
                     p1@n0 commit k:0 -> ok +3
                     last p3@n1 assign k -> ok";
    assert_eq!(anomaly_names(in_flight), [""; 0]);
}

#[test]
fn indefinite_send_may_supersede_record_if_offset_gap_allows() {
    let history = |offset: i64| {
        anomaly_names(&format!(
            "p0@n0 send k 1 for 7 -> ok 0
             p1@n0 send k 2 for 7 -> info
             p0@n0 send k 3 for 8 -> ok {offset}
             p2@n0 poll k:0 -> ok k {offset}=3"
        ))
    };
    assert_eq!(history(2), [""; 0]);
    assert_eq!(history(1), ["lost-write", "lost-latest-record"]);
}

#[test]
fn tombstone_retention_starts_at_last_read_of_older_record() {
    let history = |between: &str| {
        anomaly_names(&format!(
            "p0@n0 send k 1 for 7 -> ok 0
             p0@n0 send k 2 deletes 7 -> ok 1
             p0@n0 send k 3 for 8 -> ok 2
             9s later
             p1@n0 poll k:0 -> ok k 0=1 1=2 2=3
             {between}
             p1@n0 poll k:1 -> ok k 2=3"
        ))
    };
    assert_eq!(history("4s later"), ["lost-latest-record"]);
    assert_eq!(history("6s later"), [""; 0]);
    assert_eq!(history("p1@n0 poll k:1 -> ok k 1=2 2=3\n4s later"), ["lost-latest-record"]);
}

#[test]
fn fault_may_delay_compaction_and_its_propagation() {
    let history = |fault: &str| {
        anomaly_names(&format!(
            "p0@n0 send k 1 for 7 -> ok 0
             p0@n0 send k 2 for 7 -> ok 1
             p1@n0 poll k:0 -> ok k 1=2
             {fault}
             6s later
             p1@n0 poll k:0 -> ok k 0=1 1=2
             p0@n0 send k 3 deletes 7 -> ok 2
             p0@n0 send k 4 for 8 -> ok 3
             3s later
             p1@n0 poll k:2 -> ok k 3=4"
        ))
    };
    assert_eq!(history(""), ["lost-latest-record", "resurrected-record"]);
    assert_eq!(history("fault of g0 for 3s"), ["lost-latest-record", "resurrected-record"]);
    assert_eq!(history("fault for 3s"), [""; 0]);
}

#[test]
fn group_fault_excuses_only_that_group() {
    let slow_poll_by = |client: &str| {
        anomaly_names(&format!(
            "fault of g0 for 12s
             p0@n0 send k 1 -> ok 0
             {client} poll k:0 -> ok k 0=1 +12s"
        ))
    };
    assert_eq!(slow_poll_by("p1@n0"), ["stuck"]);
    assert_eq!(slow_poll_by("p1@n0/g1"), ["stuck"]);
    assert_eq!(slow_poll_by("p1@n0/g0"), [""; 0]);
}

#[test]
fn expired_group_may_restart_generation_numbers() {
    let before = "p0@n0 send k 1 -> ok 0
                  p1@n0/g0:1 assign k -> ok
                  p2@n0/g0:2 assign k -> ok
                  p3@n0/g0:1 assign k -> ok
                  p3@n0/g0:1 poll k:0 -> ok k 0=1
                  p3@n0/g0:1 commit k:0 -> ok\n";
    assert_eq!(anomaly_names(before), [""; 0]);
    let zombie = "p1@n0/g0:1 poll k:0 -> ok k 0=1
                  p1@n0/g0:1 commit k:0 -> ok";
    assert_eq!(
        anomaly_names(&format!("{before} {zombie}")),
        ["double-assignment", "stale-generation-commit"]
    );
}

#[test]
fn member_epochs_are_compared_per_partition() {
    let after = |first: &str, other: &str, commit: &str| {
        anomaly_names(&format!(
            "p0@n0 send k 1 -> ok 0
             p1@n0/g0:{first} assign k -> ok
             p1@n0/g0:{first} poll k:0 -> ok k 0=1
             p2@n0/g0:{other} -> ok
             p1@n0/g0:{commit} commit k:0 -> ok"
        ))
    };
    assert_eq!(after("e1", "e2 assign k", "e1"), ["stale-generation-commit"]);
    assert_eq!(after("e1", "e2 assign k", "e2"), ["double-assignment"]);
    assert_eq!(after("e1", "e2 assign l", "e1"), [""; 0]);
    // The other member owned the partition earlier, but learned of that late.
    assert_eq!(after("e2", "e1 assign k", "e2"), [""; 0]);
}

#[test]
fn member_resumes_from_committed_offset_unless_commit_was_concurrent() {
    let history = |during, committed| {
        format!(
            "p0@n0 send k 1 -> ok 0
             p1@n0/g0:1 assign k -> ok
             p1@n0/g0:1 poll k:0 -> ok k 0=1
             p1@n0/g0:1 commit k:0 -> ok {during}
             p2@n0/g0:2 assign k -> ok {committed}
             p2@n0/g0:2 poll k:0 -> ok k 0=1"
        )
    };
    assert_eq!(anomaly_names(&history("", "")), ["nonmonotonic-commit"]);
    assert_eq!(anomaly_names(&history("", "k:0")), [""; 0]);
    assert_eq!(anomaly_names(&history("+2", "")), [""; 0]);
}

#[test]
fn unprocessed_report_names_assign_that_skipped_message() {
    let finding = single_finding(
        "p0@n0 send k 1 -> ok 0
         p2@n0 poll k:0 -> ok k 0=1
         p2@n0 commit k:0 -> ok
         p1@n0/g3 assign k -> ok k:0
         p1@n0/g3 poll k:1 -> ok",
    );
    assert_eq!(finding.name, "unprocessed");
    assert_eq!(finding.examples[0].evidence, [0, 3]);
    assert!(finding.examples[0].text.ends_with("; process 1 on n0 resumed at offset 1 (op 3)"));
}

#[test]
fn group_need_not_process_unacknowledged_messages_or_unassigned_keys() {
    let names = anomaly_names(
        "p0@n0 send l 1 -> ok 0
         p0@n0 send k 2 -> info
         p0@n0 send k 3 -> fail
         p2@n0 poll k:0 l:0 -> ok k 0=2 l 0=1
         p1@n0/g3 assign k -> ok
         p1@n0/g3 assign k l -> info",
    );
    assert_eq!(names, [""; 0]);
}

#[test]
fn unfinished_run_does_not_report_unprocessed_messages() {
    let text = "p0@n0 send k 1 -> ok 0
                p2@n0 poll k:0 -> ok k 0=1
                p1@n0/g3 assign k -> ok\n";
    assert_eq!(anomaly_names(text), ["unprocessed"]);
    assert_eq!(anomaly_names(&format!("{text} unfinished")), [""; 0]);
}

#[test]
fn crashes_and_local_assigns_do_not_count_as_successes() {
    let verdict = check_history(
        "demand availability 0.1
         p0@n0 send k 1 -> info
         p1@n0 crash
         p1@n0 assign k from beginning -> ok
         p2@n0 assign k -> info
         p3@n0 assign k -> info",
    );
    assert_eq!(finding_names(&verdict), ["never-succeeds", "availability"]);
    assert_eq!(verdict.findings[0].count, 2);
    assert_eq!(
        verdict.findings[0].examples[1].text,
        "all 2 assign attempts failed; the first was op 3 and the last (op 4, process 3 on n0) \
         ended with error 0: timed out after 5 s"
    );
}

#[test]
fn fault_that_prevents_a_creation_excuses_the_requests_for_the_missing_topic() {
    let never_succeeds = |last_request| {
        let text = format!(
            "fault for 5s
             p0@n0 topic t create 1 -> info
             6s later
             p1@n0 topic t {last_request}"
        );
        anomaly_names(&text).contains(&"never-succeeds")
    };
    assert!(!never_succeeds("delete -> unknown-topic"));
    assert!(never_succeeds("delete -> info"));
    assert!(never_succeeds("create 1 -> unknown-topic"));
}

/// A client that crashed in the middle of a request says nothing about the node's availability.
#[test]
fn availability_ignores_abandoned_requests() {
    let text = "demand availability 1
         p0@n0 send k 1 -> ok 0
         p0@n0 send k 2 -> abandoned
         p1@n0 poll k:0 -> ok k 0=1";
    assert_eq!(anomaly_names(text), [""; 0]);
    assert_eq!(anomaly_names(&text.replace("abandoned", "info")), ["availability"]);
}

#[test]
fn run_without_observed_messages_is_unknown() {
    for text in ["", "p0@n0 send k 1 -> ok 0\nunfinished", "p0@n0 poll k:0 -> ok"] {
        let verdict = check_history(text);
        let names = finding_names(&verdict);
        assert_eq!((names, verdict.validity), (vec![], Validity::Unknown), "{text}");
    }
}

#[test]
fn protocol_violation_is_reported_with_its_line() {
    let finding = single_finding("n2 breaks late-reply");
    assert_eq!(finding.examples[0].text, "n2, line 3: invalid line: oops");
    assert_eq!(finding.examples[0].at_ns, 7);
    assert_eq!(finding.examples[0].evidence, [0; 0]);
}

#[test]
fn extreme_offsets_are_checked_normally() {
    let max = i64::MAX;
    let names = anomaly_names(&format!(
        "p0@n0 send k 1 -> ok -5
         p0@n0 send k 2 -> ok {max}
         p1@n0 poll k:-9 -> ok k -5=1 {max}=2",
    ));
    assert_eq!(names, [""; 0]);
}

/// Returns the anomalies in a `;`-separated list of requests for a topic that was created with one
/// partition.
fn topic_anomalies(requests: &str) -> Vec<&'static str> {
    let line = |request: &str| {
        if request.contains("->") { format!("p0@n0 topic t {request}") } else { request.to_owned() }
    };
    let lines: Vec<_> = requests.split(';').map(line).collect();
    anomaly_names(&format!("p0@n0 topic t create 1 -> ok\n{}", lines.join("\n")))
}

#[test]
fn lost_or_invented_topic_changes_are_not_linearizable() {
    for requests in [
        "create 1 -> ok",
        "grow 4 -> ok; grow 3 -> ok",
        "grow 2 -> invalid-partitions",
        "delete -> ok; create 1 -> exists",
        "delete -> ok; set a=1 -> ok",
        "delete -> ok +1; delete -> ok",
        "set a=1 -> unknown-topic",
        "set a=1 -> ok; delete -> ok; create 1 -> ok; set b=2 -> ok; configs -> ok a=1 b=2",
        // A stale read must return a past state of the topic, never a future or impossible one.
        "fault for 9s; set a=1 -> ok; set b=2 -> ok; configs -> ok b=2",
        "metadata -> ok 4; grow 4 -> ok",
        // Reads must eventually catch up.
        "grow 4 -> ok; 6s later; metadata -> ok 1",
        "delete -> ok; 6s later; configs -> ok",
        "fault of g0 for 9s; set a=1 -> ok; 6s later; configs -> ok",
        // An indefinite request takes effect at most once, and not before it is sent.
        "delete -> info; create 1 -> ok; create 1 -> ok",
        "create 1 -> ok; delete -> info",
    ] {
        assert_eq!(topic_anomalies(requests), ["nonlinearizable-topic"], "{requests}");
    }
}

#[test]
fn concurrent_changes_indefinite_outcomes_and_stale_reads_are_linearizable() {
    for requests in [
        "grow 4 -> ok +1; grow 3 -> ok; grow 4 -> invalid-partitions",
        "create 2 -> ok +1; delete -> ok; grow 2 -> invalid-partitions",
        "set a=1 -> ok +1; set a=2 -> ok; 6s later; configs -> ok a=1",
        "delete -> info; create 1 -> exists",
        "delete -> info; create 1 -> exists; 60s later; grow 2 -> unknown-topic",
        "grow 4 -> ok; metadata -> ok 4; metadata -> ok 1; metadata -> unknown-topic",
        "grow 4 -> ok; fault for 9s; 12s later; metadata -> ok 1",
        "6s later; metadata -> info",
    ] {
        assert_eq!(topic_anomalies(requests), [""; 0], "{requests}");
    }
}

#[test]
fn nonlinearizable_topic_report_names_first_inconsistent_response() {
    let finding = single_finding(
        "p0@n0 topic t create 1 -> ok
         p0@n0 topic u create 1 -> ok
         p0@n0 topic t delete -> ok
         p1@n0 topic t create 1 -> exists
         p0@n0 topic t delete -> ok",
    );
    assert!(finding.examples[0].text.contains("op 3,"), "{finding:?}");
    assert_eq!(finding.examples[0].evidence, [0, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn exhausted_linearizability_search_yields_unknown_verdict() {
    let indefinite = "p1@n0 topic t delete -> info\np1@n0 topic t create 1 -> info\n".repeat(12);
    let verdict = check_history(&format!(
        "p0@n0 send k 1 -> ok 0
         p0@n0 poll k:0 -> ok k 0=1
         {indefinite}
         p0@n0 topic t metadata -> ok 2"
    ));
    assert_eq!(verdict.validity, Validity::Unknown);
}

#[test]
fn applied_zombie_commit_is_reported_regardless_of_response() {
    for outcome in ["ok", "fail", "info"] {
        let names = anomaly_names(&format!("p1@n0 zombie commit -> {outcome} took-effect"));
        assert_eq!(names, ["zombie-commit"], "{outcome}");
    }
}
