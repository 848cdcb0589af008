//! Tests of the latency, rate and lag measurements on short histories.

use straum_check::history::{Action, History, Message, Operation, OperationError, Outcome};
use straum_check::measure::{Measurements, OperationKind, OutcomeCounts, measure};
use straum_check::time::{MILLISECOND, Nanos};

fn operation(invoked_ms: Nanos, completed_ms: Nanos, action: Action) -> Operation {
    let operation = Operation::new(0, 0, invoked_ms * MILLISECOND, action);
    Operation { completed_ns: completed_ms * MILLISECOND, ..operation }
}

fn send(offset: i64) -> Action {
    Action::Send { key: 0, value: 7, offset: Some(offset), record: None }
}

fn poll(from: i64, offsets: &[i64]) -> Action {
    let messages = offsets.iter().map(|offset| (*offset, Message::Value(7))).collect();
    Action::Poll { from: vec![(0, from)], messages: vec![(0, messages)] }
}

fn assign(from_beginning: bool) -> Action {
    Action::Assign { keys: vec![0], from_beginning, committed: vec![], positions: vec![(0, 0)] }
}

fn timed_out(mut operation: Operation) -> Operation {
    operation.outcome = Outcome::Info(OperationError { code: 0, text: "timed out".to_owned() });
    operation
}

fn measure_operations(operations: Vec<Operation>) -> Measurements {
    measure(&History { keys: vec!["a".to_owned()], operations, ..History::default() })
}

fn worst_lag_ms(operations: Vec<Operation>) -> Option<f64> {
    measure_operations(operations).worst_lag.map(|lag| lag.lag_ms)
}

#[test]
fn empty_history_has_no_measurements() {
    let measurements = measure_operations(vec![]);
    assert_eq!(measurements.ok_fraction, None);
    assert!(measurements.latencies.is_empty());
    assert_eq!(measurements.worst_lag, None);
    assert_eq!(measurements.series.rates.ok_per_s, [0.0]);
}

#[test]
fn local_operations_are_excluded_from_totals() {
    let mut rejected = operation(1, 2, send(0));
    rejected.outcome =
        Outcome::Fail(OperationError { code: 11, text: "temporarily unavailable".to_owned() });
    let measurements = measure_operations(vec![
        operation(0, 1, send(0)),
        rejected,
        timed_out(operation(2, 5_002, poll(0, &[]))),
        operation(3, 3, Action::Crash),
        operation(3, 3, assign(true)),
        operation(4, 5, assign(false)),
    ]);
    assert_eq!(
        measurements.operations[&OperationKind::Send],
        OutcomeCounts { ok: 1, fail: 1, info: 0 }
    );
    assert_eq!(
        measurements.operations[&OperationKind::Crash],
        OutcomeCounts { ok: 1, fail: 0, info: 0 }
    );
    assert_eq!(
        measurements.operations[&OperationKind::Assign],
        OutcomeCounts { ok: 2, fail: 0, info: 0 }
    );
    assert_eq!(measurements.latencies[&OperationKind::Assign].count, 1);
    assert_eq!(measurements.all_operations, OutcomeCounts { ok: 2, fail: 1, info: 1 });
    assert_eq!(measurements.ok_fraction, Some(0.5));
}

#[test]
fn percentiles_are_exact_samples_of_successful_operations() {
    let mut operations: Vec<Operation> =
        (1..=200).map(|latency_ms| operation(0, latency_ms, send(0))).collect();
    operations.push(timed_out(operation(0, 5_000, send(0))));
    let latency = measure_operations(operations).latencies[&OperationKind::Send];
    assert_eq!(latency.count, 200);
    let percentiles = [latency.p50_ms, latency.p95_ms, latency.p99_ms, latency.max_ms];
    assert_eq!(percentiles.map(Some), [100.0, 190.0, 198.0, 200.0].map(Some));
}

#[test]
fn caught_up_poll_has_no_lag() {
    assert_eq!(worst_lag_ms(vec![operation(0, 1, send(0)), operation(2, 3, poll(0, &[0]))]), None);
}

/// The example from the definition of Jepsen's `realtime-lag`.
#[test]
fn lag_runs_from_acknowledgment_to_poll_invocation() {
    let lag_ms = worst_lag_ms(vec![
        operation(0, 1, send(0)),
        operation(1, 2, poll(0, &[0])),
        operation(2, 3, send(1)),
        operation(4, 5, poll(1, &[])),
    ]);
    assert_eq!(lag_ms, Some(1.0));
}

#[test]
fn message_seen_by_another_poll_counts_toward_lag() {
    let lag_ms = worst_lag_ms(vec![
        timed_out(operation(0, 5_000, send(3))),
        operation(1, 2, poll(3, &[3])),
        operation(12, 13, poll(3, &[])),
    ]);
    assert_eq!(lag_ms, Some(10.0));
}

#[test]
fn indefinite_and_concurrent_sends_cause_no_lag() {
    let lag_ms = worst_lag_ms(vec![
        timed_out(operation(0, 1, send(0))),
        operation(2, 9, send(1)),
        operation(5, 6, poll(0, &[])),
    ]);
    assert_eq!(lag_ms, None);
}

#[test]
fn lag_runs_from_earliest_unread_message() {
    let lag_ms = worst_lag_ms(vec![
        operation(0, 1, send(0)),
        operation(0, 4, send(1)),
        operation(0, 8, send(2)),
        operation(10, 11, poll(1, &[])),
    ]);
    assert_eq!(lag_ms, Some(6.0));
}

#[test]
fn poll_that_is_catching_up_has_no_lag() {
    let sends = || vec![operation(0, 1, send(0)), operation(0, 2, send(1))];
    let polled = |offsets: &[i64]| [sends(), vec![operation(12, 13, poll(0, offsets))]].concat();
    assert_eq!(worst_lag_ms(polled(&[0])), None);
    assert_eq!(worst_lag_ms(polled(&[])), Some(11.0));
}

#[test]
fn final_polls_are_excluded_from_lag() {
    let mut final_poll = operation(1_000, 1_001, poll(0, &[0]));
    final_poll.is_final = true;
    let operations = vec![operation(0, 1, send(0)), operation(1, 2, send(1)), final_poll];
    assert_eq!(worst_lag_ms(operations), None);
}

#[test]
fn series_counts_each_operation_once_in_at_most_200_buckets() {
    let operations: Vec<Operation> =
        (0..1_000).map(|i| operation(i * 61, i * 61 + 5, send(0))).collect();
    let series = measure_operations(operations).series;
    assert_eq!(series.bucket_ms, 500);
    assert_eq!(series.worst_lag_ms.len(), 121);
    let whole: f64 = series.rates.ok_per_s[..120].iter().map(|rate| rate * 0.5).sum();
    let rest = series.rates.ok_per_s[120] * (60.944 - 60.0);
    assert!((whole + rest - 1_000.0).abs() < 1e-6, "{whole} {rest}");
    assert_eq!(series.latencies[&OperationKind::Send].p99_ms[0], Some(5.0));
}

#[test]
fn final_polls_are_excluded_from_rates() {
    let mut final_poll = operation(1_500, 1_501, poll(0, &[0]));
    final_poll.is_final = true;
    let measurements = measure_operations(vec![
        operation(0, 1, send(0)),
        operation(1, 2, assign(true)),
        final_poll,
    ]);
    assert_eq!(measurements.all_operations.total(), 2);
    assert_eq!(measurements.workload_operations, 1);
    let series = measurements.series;
    assert_eq!(series.rates.ok_per_s.iter().filter(|rate| **rate > 0.0).count(), 1);
    assert_eq!(series.latencies[&OperationKind::Poll].p99_ms.iter().flatten().count(), 1);
}

#[test]
fn bucket_without_replies_has_no_latency() {
    let series =
        measure_operations(vec![operation(0, 1, send(0)), operation(1_900, 2_000, send(1))]).series;
    let latencies = &series.latencies[&OperationKind::Send].p50_ms;
    assert_eq!(latencies.iter().flatten().count(), 2);
    assert!(latencies.len() > 100);
}
