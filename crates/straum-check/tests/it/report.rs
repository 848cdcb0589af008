//! Tests of the terminal summary, the HTML report and `results.json`.

use std::path::{Path, PathBuf};

use serde_json::Value;
use straum_check::checker::{Anomaly, Finding, Validity, Verdict};
use straum_check::history::{
    ABANDONED, Action, Fault, History, Message, NodeCrash, Operation, OperationError, Outcome,
};
use straum_check::measure::measure;
use straum_check::network::{Address, Envelope, MessageCounts, TracedMessage};
use straum_check::report::{FinishedRun, render_summary, write_reports};
use straum_check::time::{MILLISECOND, SECOND};

/// Returns a history in which a kill loses an acknowledged message, so that no poll returns it.
fn sample_history() -> History {
    let operation = |invoked_ns, action| Operation {
        completed_ns: invoked_ns + 2 * MILLISECOND,
        ..Operation::new(5, 0, invoked_ns, action)
    };
    let mut rejected =
        operation(3 * SECOND, Action::Poll { from: vec![(0, 0)], messages: vec![(0, vec![])] });
    rejected.outcome =
        Outcome::Fail(OperationError { code: 11, text: "<script>alert(1)</script>".to_owned() });
    History {
        keys: vec!["<b>".to_owned()],
        started_ms: Some(1_706_702_400_000),
        operations: vec![
            operation(SECOND, Action::Send { key: 0, value: 41, offset: Some(0), record: None }),
            operation(
                2 * SECOND,
                Action::Poll {
                    from: vec![(0, 0)],
                    messages: vec![(0, vec![(1, Message::Foreign("\"</svg>\"".into()))])],
                },
            ),
            rejected,
        ],
        faults: vec![Fault {
            kind: "kill".to_owned(),
            detail: "n0".to_owned(),
            from_ns: SECOND + 500 * MILLISECOND,
            until_ns: None,
            group: None,
        }],
        violations: vec![],
        finished: true,
        crash: None,
    }
}

fn lost_write_verdict(anomalies: u64, finding_count: usize) -> Verdict {
    let anomaly = Anomaly {
        text: "message 41 of key <b> was acknowledged\nand never seen".to_owned(),
        key: Some(0),
        at_ns: 2 * SECOND,
        evidence: vec![0, 1, 2, 999],
    };
    let finding = Finding {
        name: "lost-write",
        meaning: "An acknowledged message was lost.",
        count: anomalies,
        examples: vec![anomaly; 8],
    };
    Verdict { validity: Validity::Invalid, findings: vec![finding; finding_count] }
}

fn sample_trace() -> Vec<TracedMessage> {
    let message = |sent_ns, src, dest, kind| TracedMessage {
        sent_ns,
        received_ns: None,
        envelope: Envelope {
            src,
            dest,
            body: format!("{{\"type\":\"{kind}\"}}").into(),
            incarnation: 0,
        },
    };
    let [client, node, peer] = [Address::Client(5), Address::Node(0), Address::Node(1)];
    vec![
        message(SECOND - 1, node, peer, "earlier"),
        message(SECOND, client, node, "of a client"),
        message(SECOND + 1, node, peer, "<tell>"),
        message(SECOND + 2, peer, Address::Node(2), "elsewhere"),
        message(SECOND + 3 * MILLISECOND, peer, node, "later"),
    ]
}

/// A finished run whose reports are written to a directory of their own.
struct ReportFixture {
    history: History,
    verdict: Verdict,
    counts: MessageCounts,
    trace: Vec<TracedMessage>,
    dir: PathBuf,
}

impl ReportFixture {
    fn new(name: &str, verdict: Verdict) -> Self {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let by_kind = [("send".to_owned(), 4), ("<tell>".to_owned(), 2)].into();
        let counts = MessageCounts { all: 6, clients: 4, servers: 2, by_kind };
        Self { history: sample_history(), verdict, counts, trace: sample_trace(), dir }
    }

    fn with_run<T>(&self, command: &str, report: impl FnOnce(&FinishedRun<'_>) -> T) -> T {
        let measurements = measure(&self.history);
        report(&FinishedRun {
            options: &[("rate", "1000".to_owned())],
            command,
            seed: Some(42),
            started: "2024-01-31 12:00:00 UTC",
            elapsed_ns: 4 * SECOND,
            node_count: 2,
            history: &self.history,
            verdict: &self.verdict,
            measurements: &measurements,
            counts: &self.counts,
            trace: &self.trace,
            stderr_tails: &["thread 'main' panicked <here>".to_owned()],
            out: &self.dir,
        })
    }

    fn write_page(&self) -> String {
        let path = self.with_run("straum-check test", |run| write_reports(run).unwrap());
        std::fs::read_to_string(path).unwrap()
    }

    /// Reads the `results.json` that [`Self::write_page`] wrote.
    fn read_results(&self) -> Value {
        let text = std::fs::read_to_string(self.dir.join("results.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}

fn valid_verdict() -> Verdict {
    Verdict { validity: Validity::Valid, findings: vec![] }
}

#[test]
fn summary_starts_with_verdict_and_includes_rerun_command() {
    let test_run = ReportFixture::new("summary", valid_verdict());
    let text = test_run.with_run("straum-check test -w kafka --bin ./n -- --fast", |run| {
        render_summary(run, false)
    });
    let verdict = text.lines().find(|line| !line.is_empty()).unwrap();
    assert_eq!(verdict, "[ VALID ]  no anomalies in 3 operations on 2 nodes, 4.00 s of workload");
    assert!(text.contains("--bin ./n --seed 42 -- --fast\n"), "{text}");
    assert!(
        text.contains("per operation 2.00: 1.33 with clients, 0.667 between servers"),
        "{text}"
    );
    assert!(!text.contains('\x1b'), "{text}");
}

#[test]
fn rerun_command_does_not_repeat_seed() {
    let test_run = ReportFixture::new("seed", valid_verdict());
    let text = test_run.with_run("straum-check test --seed 42", |run| render_summary(run, false));
    assert!(text.ends_with(" straum-check test --seed 42\n"), "{text}");
}

#[test]
fn crash_and_info_are_explained_only_if_they_occur() {
    let mut test_run = ReportFixture::new("notes", valid_verdict());
    let outputs = |test_run: &ReportFixture| {
        let summary = test_run.with_run("straum-check test", |run| render_summary(run, false));
        [summary, test_run.write_page()]
    };
    let info = |code, text: &str| Outcome::Info(OperationError { code, text: text.to_owned() });
    for output in outputs(&test_run) {
        assert!(!output.contains("crash: the") && !output.contains("info: outcome"), "{output}");
    }

    test_run.history.operations[2].outcome = info(ABANDONED, "the client crashed");
    test_run.history.operations.push(Operation::new(5, 0, 3 * SECOND, Action::Crash));
    for output in outputs(&test_run) {
        assert!(output.contains("crash: the workload crashes its own clients"), "{output}");
        assert!(output.contains("info: outcome unknown, because the client crashed"), "{output}");
    }

    test_run.history.operations[1].outcome = info(0, "timed out after 5 s");
    for output in outputs(&test_run) {
        assert!(output.contains("info: outcome unknown, as after a timeout"), "{output}");
    }
}

#[test]
fn only_verdict_is_colored() {
    let test_run = ReportFixture::new("colour", lost_write_verdict(1, 1));
    let text = test_run.with_run("straum-check test", |run| render_summary(run, true));
    assert_eq!(text.lines().filter(|line| line.contains('\x1b')).count(), 1, "{text}");
    assert!(text.contains(" INVALID "), "{text}");
}

#[test]
fn summary_length_is_bounded() {
    let test_run = ReportFixture::new("flood", lost_write_verdict(1_000_000, 20));
    let text = test_run.with_run("straum-check test", |run| render_summary(run, false));
    assert!(text.lines().count() <= 43, "{text}");
    assert!(text.contains("lost-write (1,000,000): An acknowledged message was lost."), "{text}");
    assert!(text.contains("also: lost-write (1,000,000), "), "{text}");
}

#[test]
fn summary_includes_timeline_and_preceding_fault() {
    let test_run = ReportFixture::new("timeline", lost_write_verdict(17, 1));
    let text = test_run.with_run("straum-check test", |run| render_summary(run, false));
    let headline = "An acknowledged message was lost: 17 occurrences, first seen at 2.00 s (12:00:02 UTC). \
                    500 ms earlier, n0 was killed and stayed down until the end of the run.";
    assert!(text.contains(headline), "{text}");
    let steps: Vec<&str> = text.lines().filter(|line| line.contains("UTC  ")).collect();
    assert_eq!(
        steps,
        [
            "    1.002 s  12:00:01 UTC  a client sent message 41 to key <b> → acknowledged at \
             offset 0",
            "!   1.500 s  12:00:01 UTC  n0 was killed and stayed down until the end of the run",
            "    2.002 s  12:00:02 UTC  a client polled key <b>@0 → received key <b>: \"</svg>\"@1",
            "    3.002 s  12:00:03 UTC  a client polled key <b>@0 → failed: \
             <script>alert(1)</script>",
            "    4.000 s  12:00:04 UTC  the run ended, and no poll had returned that message",
        ]
    );
    assert!(text.contains("lost        1 of 1 acknowledged message\n"), "{text}");
    let page = test_run.write_page();
    assert!(page.contains("class=\"headline\">An acknowledged message was lost: 17 occurrences"));
    assert_eq!(page.matches("<tr class=\"nemesis\"><td>1.500 s</td>").count(), 8);
}

#[test]
fn results_json_fields_are_documented() {
    let mut test_run = ReportFixture::new("results", lost_write_verdict(17, 1));
    test_run.history.crash = Some(NodeCrash { node: 1, text: "exited unexpectedly".to_owned() });
    test_run.write_page();
    let results = test_run.read_results();
    let documented = include_str!("../../../../docs/checker/results.md");
    for (name, value) in results.as_object().unwrap() {
        assert!(documented.contains(&format!("| `{name}`")), "{name} is not documented");
        let Some(fields) = value.as_object().filter(|_| name != "options") else { continue };
        for field in fields.keys() {
            assert!(documented.contains(field.as_str()), "{name}.{field} is not documented");
        }
    }
    assert_eq!(results["verdict"], "invalid");
    assert_eq!(results["findings"][0]["examples"][0]["key"], "<b>");
    assert_eq!(results["all_operations"]["fail"], 1);
    assert_eq!(results["messages"]["all_per_operation"], 2.0);
    assert_eq!(results["latencies"]["send"]["p99_ms"], 2.0);
}

#[test]
fn html_report_is_self_contained_and_escaped() {
    let page = ReportFixture::new("escape", lost_write_verdict(17, 2)).write_page();
    let without_namespace = page.replace("http://www.w3.org/2000/svg", "");
    assert!(!without_namespace.contains("http"), "the page references an external resource");
    assert!(!page.contains("<script>alert") && !page.contains("<b>\""), "text was not escaped");
    assert!(page.contains("&lt;script&gt;alert(1)"));
    assert!(page.contains("&lt;here&gt;") && page.contains("&lt;tell&gt;"));
    assert_eq!(page.matches("<svg").count(), page.matches("</svg>").count());
}

#[test]
fn worst_anomaly_shows_operations_and_concurrent_node_messages() {
    let page = ReportFixture::new("worst", lost_write_verdict(17, 2)).write_page();
    assert!(page.contains("send 41 to key &lt;b&gt;") && page.contains("at offset 0"));
    let message_row =
        "<td>lost</td><td>n0 → n1</td><td><code>{&quot;type&quot;:&quot;&lt;tell&gt;&quot;}";
    assert_eq!(page.matches(message_row).count(), 1);
    assert_eq!(page.matches("n0 → n1").count(), 1);
    assert!(
        !page.contains("of a client") && !page.contains("elsewhere") && !page.contains("later")
    );
}

#[test]
fn two_examples_are_expanded_and_rest_are_collapsed() {
    let page = ReportFixture::new("folded", lost_write_verdict(17, 1)).write_page();
    let (open, folded) = page.split_once("<details class=\"more\">").unwrap();
    let examples = |html: &str| html.matches("was acknowledged\nand never seen").count();
    assert_eq!((examples(open), examples(folded)), (2, 6));
    assert!(folded.starts_with("<summary>6 more</summary><ol start=\"3\">"));
}

#[test]
fn crash_is_reported_first_in_every_output() {
    let mut test_run =
        ReportFixture::new("crash", Verdict { validity: Validity::Unknown, findings: vec![] });
    test_run.history.finished = false;
    test_run.history.crash =
        Some(NodeCrash { node: 0, text: "exited unexpectedly (exit status: 3)".to_owned() });
    let headline = "n0 exited unexpectedly (exit status: 3) after 4.00 s";
    let text = test_run.with_run("straum-check test", |run| render_summary(run, false));
    assert!(text.starts_with(&format!("\n[ CRASHED ]  {headline}\n")), "{text}");
    let page = test_run.write_page();
    let (header, _) = page.split_once("</header>").unwrap();
    assert!(header.contains("Crashed") && header.contains(headline), "{header}");
    assert!(header.contains("panicked &lt;here&gt;"), "the header must show the node's stderr");
    let crash = &test_run.read_results()["crash"];
    assert_eq!(crash["node"], 0);
    assert_eq!(crash["text"], "exited unexpectedly (exit status: 3)");
}

#[test]
fn anomalies_before_crash_are_reported() {
    let mut test_run = ReportFixture::new("found", lost_write_verdict(17, 1));
    test_run.history.crash = Some(NodeCrash { node: 7, text: "cannot be started".to_owned() });
    let text = test_run.with_run("straum-check test", |run| render_summary(run, false));
    assert!(text.contains("n7 cannot be started after 4.00 s; 17 anomalies found\n"), "{text}");
    assert!(text.contains("lost-write (17)"), "{text}");
    assert!(test_run.write_page().contains("lost-write"));
}

#[test]
fn rate_excludes_final_polls() {
    let mut test_run = ReportFixture::new("rate", valid_verdict());
    let mut final_poll = test_run.history.operations[1].clone();
    final_poll.is_final = true;
    final_poll.invoked_ns = 9 * SECOND;
    final_poll.completed_ns = 10 * SECOND;
    test_run.history.operations.push(final_poll);
    let text = test_run.with_run("straum-check test", |run| render_summary(run, false));
    let line = "workload    3 operations in 4.00 s: 0.750/s, then 1 operation in the final polls";
    assert!(text.contains(line), "{text}");
    assert!(test_run.write_page().contains("0.750/s during the workload"));
    let results = test_run.read_results();
    assert_eq!(results["operations_per_s"], 0.75);
    assert_eq!(results["elapsed_s"], 4.0);
}

#[test]
fn report_without_trace_omits_node_messages() {
    let mut test_run = ReportFixture::new("analyzed", lost_write_verdict(1, 1));
    test_run.trace.clear();
    test_run.counts = MessageCounts::default();
    let page = test_run.write_page();
    assert!(page.contains("send 41 to key") && !page.contains("Server messages"));
    assert!(!page.contains("messages per op") && page.contains("lost-write"));
}

#[test]
fn empty_history_produces_report() {
    let mut test_run =
        ReportFixture::new("empty", Verdict { validity: Validity::Unknown, findings: vec![] });
    test_run.history = History::default();
    let page = test_run.write_page();
    assert!(page.contains("Unknown") && !page.contains("NaN") && !page.contains("inf "));
}
