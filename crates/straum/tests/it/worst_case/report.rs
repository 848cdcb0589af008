//! The verdict of an attack, and the cases to suspect. Whatever happens is attributed to the case
//! that started last, although connections of earlier cases may still be open.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::bystander::{OPERATIONS, Sample};

const MAX_P99: Duration = Duration::from_millis(250);

/// One case, or one step that restores the fixture, and its effect on the broker.
pub(super) struct Round {
    /// The API and shape. A ranking has one line for each.
    pub(super) kind: String,
    pub(super) description: String,
    pub(super) started: Instant,
    pub(super) rss_before_bytes: u64,
    pub(super) peak_rss_bytes: u64,
    pub(super) cpu_ms: u64,
    pub(super) response_bytes: u64,
}

pub(super) fn percentile(mut latencies: Vec<Duration>, percent: usize) -> Duration {
    latencies.sort_unstable();
    let index = (latencies.len() * percent).div_ceil(100).saturating_sub(1);
    latencies.get(index).copied().unwrap_or_default()
}

/// Prints the worst cases by each measure. `warnings` are the broker's warnings about long jobs.
pub(super) fn print_suspects(rounds: &[Round], samples: &[Sample], warnings: &[(Instant, String)]) {
    let round_at = |time| &rounds[rounds.partition_point(|r| r.started <= time).saturating_sub(1)];
    let by = |measure: fn(&Round) -> u64| rounds.iter().map(move |r| (measure(r), r, ""));
    let growth =
        by(|round| round.peak_rss_bytes.saturating_sub(round.rss_before_bytes) / 1_000_000);
    print_ranking("RSS growth, MB", growth);
    print_ranking("peak RSS, MB", by(|round| round.peak_rss_bytes / 1_000_000));
    print_ranking("response size, kB", by(|round| round.response_bytes / 1_000));
    print_ranking("broker CPU time, ms", by(|round| round.cpu_ms));
    let sent_during =
        |sample: &Sample| round_at(sample.due + sample.latency.saturating_sub(sample.service_time));
    let waits = samples.iter().map(|sample| {
        (
            u64::try_from(sample.service_time.as_millis()).unwrap(),
            sent_during(sample),
            sample.operation,
        )
    });
    print_ranking("the bystander's wait, ms", waits);
    let errors = samples.iter().filter_map(|s| Some((1, sent_during(s), s.error.as_deref()?)));
    print_ranking("the bystander's errors", errors);
    let jobs = warnings.iter().map(|(time, line)| (job_ms(line), round_at(*time), line.as_str()));
    print_ranking("jobs that held the broker's thread, ms", jobs);
}

/// Returns the first number in the fields of a warning, or 1.
fn job_ms(fields: &str) -> u64 {
    let values = fields.split('=').skip(1);
    let mut digits = values.filter_map(|value| value.split(|c: char| !c.is_ascii_digit()).next());
    digits.find_map(|digits| digits.parse().ok()).unwrap_or(1)
}

fn print_ranking<'a>(title: &str, entries: impl Iterator<Item = (u64, &'a Round, &'a str)>) {
    let mut entries: Vec<_> = entries.filter(|entry| entry.0 > 0).collect();
    entries.sort_by_key(|entry| Reverse(entry.0));
    let mut seen = HashSet::new();
    entries.retain(|(_, round, _)| seen.insert(&round.kind));
    println!("\nWorst cases by {title}:");
    for (value, round, note) in entries.iter().take(15) {
        println!("{value:>8}  {}  {note}", round.description);
    }
}

/// Prints the bystander's latencies, and returns what it should not have seen.
pub(super) fn check_bystander(samples: &[Sample]) -> Vec<String> {
    let mut failures = Vec::new();
    println!("\n{:<15} {:>7} {:>7} {:>9} {:>9} {:>9}", "", "count", "errors", "p50", "p99", "max");
    for operation in OPERATIONS {
        let own = || samples.iter().filter(|sample| sample.operation == operation);
        let errors: Vec<_> = own().filter_map(|sample| sample.error.as_ref()).collect();
        let [p50, p99, max] =
            [50, 99, 100].map(|percent| percentile(own().map(|s| s.latency).collect(), percent));
        let count = own().count();
        let error_count = errors.len();
        println!("{operation:<15} {count:>7} {error_count:>7} {p50:>9.1?} {p99:>9.1?} {max:>9.1?}");
        failures.extend(errors.first().map(|error| format!("{operation}: {error}")));
        if p99 >= MAX_P99 {
            failures.push(format!("{operation}: the p99 is {p99:.0?}"));
        }
    }
    failures
}
