//! Tests of the transaction state machine.

use super::*;
use crate::command::{Command, ProducerSequence};

const PRODUCER: u64 = 7;

fn transactional_producer(epoch: u16, transaction: u64) -> TransactionalProducer<'static> {
    let producer = ProducerEpoch { id: PRODUCER, epoch };
    TransactionalProducer { transactional_id: "t", producer, transaction }
}

fn apply(state: &mut State, command: Command<'_>) -> Outcome {
    state.apply(&command, PayloadLocation::Memory)
}

/// Applies `InitProducer` for a client that has restarted (`None`) or resumes with `expected`.
fn init_producer(state: &mut State, expected: Option<ProducerEpoch>) -> Outcome {
    let observed = state.transaction("t").map(|current| (current.producer, current.number));
    let transactional_id = "t";
    let timeout_ms = 60_000;
    let new_producer_id = PRODUCER;
    apply(
        state,
        Command::InitProducer { transactional_id, timeout_ms, new_producer_id, expected, observed },
    )
}

fn end_transaction(state: &mut State, epoch: u16, is_commit: bool, bumps_epoch: bool) -> Outcome {
    let issuer = transactional_producer(epoch, 0);
    let end = TransactionEnd {
        issuer,
        is_commit,
        bumps_epoch,
        new_producer_id: 99,
        control_record: b"c",
    };
    apply(state, Command::EndTransaction(end))
}

fn append_as_producer(
    state: &mut State,
    epoch: u16,
    first_sequence: u32,
    transaction: Option<u64>,
) -> Outcome {
    let producer = Some(ProducerSequence { id: PRODUCER, epoch, first_sequence });
    apply(state, Command::Append(Append { producer, transaction, ..Append::new("k", b"m") }))
}

fn producer_assigned_outcome(id: u64, epoch: u16) -> Outcome {
    Outcome::ProducerAssigned(ProducerEpoch { id, epoch })
}

/// Builds a state with one initialized transactional id. `last` is whether its last transaction
/// committed, or `None` if it has had none.
fn state_after_transaction(last: Option<bool>, bumps_epoch: bool) -> State {
    let mut state = State::default();
    assert_eq!(init_producer(&mut state, None), producer_assigned_outcome(PRODUCER, 0));
    if let Some(is_commit) = last {
        assert_eq!(append_as_producer(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
        end_transaction(&mut state, 0, is_commit, bumps_epoch);
    }
    state
}

/// Matches Kafka's `TransactionCoordinator` since KAFKA-19367.
#[test]
fn end_without_open_transaction_is_retry_or_error() {
    use Outcome::{Fenced, NotInTransaction};
    let current = producer_assigned_outcome(PRODUCER, 1);
    let bumped = producer_assigned_outcome(PRODUCER, 2);
    // The expected outcomes of an abort and a commit, with the old epoch and with the new one.
    for (last, old_abort, new_abort, old_commit, new_commit) in [
        (Some(false), current, bumped, NotInTransaction, NotInTransaction),
        (Some(true), NotInTransaction, bumped, current, NotInTransaction),
    ] {
        let retry = |epoch, is_commit| {
            end_transaction(&mut state_after_transaction(last, true), epoch, is_commit, true)
        };
        assert_eq!([retry(0, false), retry(1, false)], [old_abort, new_abort], "{last:?}");
        assert_eq!([retry(0, true), retry(1, true)], [old_commit, new_commit], "{last:?}");
    }
    let end_first =
        |is_commit| end_transaction(&mut state_after_transaction(None, true), 0, is_commit, true);
    assert_eq!([end_first(false), end_first(true)], [current, NotInTransaction]);
    let done = producer_assigned_outcome(PRODUCER, 0);
    for (last, on_abort, on_commit) in [
        (None, NotInTransaction, NotInTransaction),
        (Some(false), done, NotInTransaction),
        (Some(true), NotInTransaction, done),
    ] {
        let retry = |epoch, is_commit| {
            end_transaction(&mut state_after_transaction(last, false), epoch, is_commit, false)
        };
        assert_eq!([retry(0, false), retry(0, true)], [on_abort, on_commit], "{last:?}");
        assert_eq!([retry(1, false), retry(1, true)], [Fenced, Fenced], "{last:?}");
    }
}

#[test]
fn restart_fences_previous_producer_and_resume_is_idempotent() {
    let mut state = state_after_transaction(None, true);
    let first = ProducerEpoch { id: PRODUCER, epoch: 0 };
    assert_eq!(init_producer(&mut state, Some(first)), producer_assigned_outcome(PRODUCER, 1));
    assert_eq!(
        init_producer(&mut state, Some(first)),
        producer_assigned_outcome(PRODUCER, 1),
        "a retry gets the same epoch"
    );
    assert_eq!(init_producer(&mut state, None), producer_assigned_outcome(PRODUCER, 2));
    assert_eq!(init_producer(&mut state, Some(first)), Outcome::Fenced);
    let second = ProducerEpoch { id: PRODUCER, epoch: 1 };
    assert_eq!(init_producer(&mut state, Some(second)), Outcome::Fenced);
    assert_eq!(append_as_producer(&mut state, 1, 0, Some(0)), Outcome::Fenced);
    assert_eq!(append_as_producer(&mut state, 2, 0, Some(0)), Outcome::Appended(0));
    assert_eq!(
        init_producer(&mut state, None),
        Outcome::StaleTransaction(1),
        "its transaction is open"
    );
}

/// A broker was paused while it held the command, and another client has initialized since.
#[test]
fn delayed_init_producer_does_not_fence() {
    let mut state = state_after_transaction(None, true);
    let observed = Some((ProducerEpoch { id: PRODUCER, epoch: 0 }, 1));
    assert_eq!(init_producer(&mut state, None), producer_assigned_outcome(PRODUCER, 1));
    let late = Command::InitProducer {
        transactional_id: "t",
        timeout_ms: 1,
        new_producer_id: 8,
        expected: None,
        observed,
    };
    assert_eq!(apply(&mut state, late), Outcome::StaleTransaction(1));
    assert_eq!(append_as_producer(&mut state, 1, 0, Some(0)), Outcome::Appended(0));
}

#[test]
fn epoch_exhaustion_assigns_new_producer_id_idempotently() {
    let mut state = state_after_transaction(None, true);
    let last = ProducerEpoch { id: PRODUCER, epoch: MAX_EPOCH };
    state.transactions.get_mut("t").unwrap().producer = last;
    assert_eq!(append_as_producer(&mut state, MAX_EPOCH, 0, Some(0)), Outcome::Appended(0));
    for _ in 0..2 {
        assert_eq!(
            end_transaction(&mut state, MAX_EPOCH, true, true),
            producer_assigned_outcome(99, 0)
        );
    }
    assert_eq!(append_as_producer(&mut state, MAX_EPOCH, 1, Some(0)), Outcome::UnknownProducer);
    let mut state = state_after_transaction(None, true);
    state.transactions.get_mut("t").unwrap().producer = last;
    let current = state.transaction("t").unwrap();
    let resume = Command::InitProducer {
        transactional_id: "t",
        timeout_ms: 1,
        new_producer_id: 99,
        expected: Some(last),
        observed: Some((current.producer, current.number)),
    };
    assert_eq!(apply(&mut state, resume), producer_assigned_outcome(99, 0));
    assert_eq!(init_producer(&mut state, Some(last)), producer_assigned_outcome(99, 0));
}

#[test]
fn append_overtaking_first_of_transaction_is_out_of_order() {
    let mut state = state_after_transaction(None, true);
    assert_eq!(append_as_producer(&mut state, 0, 1, Some(0)), Outcome::OutOfOrder);
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
    assert_eq!(append_as_producer(&mut state, 0, 1, Some(0)), Outcome::Appended(1));
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(0)), Outcome::Duplicate(0));
}

/// A broker was paused while it held the request, and the producer has since retried on another
/// broker.
#[test]
fn delayed_end_retry_does_not_end_next_transaction() {
    let mut state = state_after_transaction(Some(true), false);
    let issuer = transactional_producer(0, 1);
    let bumps_epoch = false;
    let end = TransactionEnd {
        issuer,
        is_commit: true,
        bumps_epoch,
        new_producer_id: 99,
        control_record: b"c",
    };
    assert_eq!(
        apply(&mut state, Command::EndTransaction(end)),
        producer_assigned_outcome(PRODUCER, 0)
    );
    assert_eq!(append_as_producer(&mut state, 0, 1, Some(0)), Outcome::Appended(2));
    assert_eq!(apply(&mut state, Command::EndTransaction(end)), Outcome::StaleTransaction(2));
    // A delayed timeout abort is also stale, and does not bump the epoch.
    let mut state = state_after_transaction(Some(true), false);
    let timeout = TransactionEnd { is_commit: false, bumps_epoch: true, ..end };
    assert_eq!(apply(&mut state, Command::EndTransaction(timeout)), Outcome::StaleTransaction(2));
}

/// KAFKA-12671: otherwise the last stable offset would never advance again.
#[test]
fn append_after_transaction_end_is_rejected() {
    let mut state = state_after_transaction(None, false);
    let add_log = Command::AddToTransaction {
        issuer: transactional_producer(0, 1),
        participant: TransactionParticipant::Log("k"),
    };
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(1)), Outcome::NotInTransaction);
    assert_eq!(apply(&mut state, add_log), Outcome::Done);
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(1)), Outcome::Appended(0));
    assert_eq!(end_transaction(&mut state, 0, true, false), producer_assigned_outcome(PRODUCER, 0));
    assert_eq!(
        append_as_producer(&mut state, 0, 0, Some(2)),
        Outcome::Duplicate(0),
        "the original append preceded the end"
    );
    for sequence in [0, 1] {
        assert_eq!(
            append_as_producer(&mut state, 0, sequence, Some(1)),
            Outcome::StaleTransaction(2)
        );
    }
    assert_eq!(append_as_producer(&mut state, 0, 1, Some(2)), Outcome::NotInTransaction);
    assert_eq!(append_as_producer(&mut state, 0, 1, None), Outcome::NotInTransaction);
    assert_eq!(state.logs.unstable.first_open(0), None);
}

#[test]
fn last_staged_offset_wins_regardless_of_commit_order() {
    for first_to_end in [0, 1] {
        let mut state = State::default();
        let ids = ["t", "u"];
        for (id, new_producer_id) in ids.into_iter().zip([1, 2]) {
            let initialize = Command::InitProducer {
                transactional_id: id,
                timeout_ms: 1,
                new_producer_id,
                expected: None,
                observed: None,
            };
            apply(&mut state, initialize);
        }
        let issuer = |index: usize| {
            let producer = ProducerEpoch { id: index as u64 + 1, epoch: 0 };
            TransactionalProducer { transactional_id: ids[index], producer, transaction: 0 }
        };
        for index in [1, 0, 1] {
            let group = "g";
            let log = "k";
            let offset = 10 + index as u64;
            let staged =
                Command::StageOffset { issuer: issuer(index), group, log, offset, metadata: b"" };
            assert_eq!(apply(&mut state, staged), Outcome::Done);
        }
        for index in [first_to_end, 1 - first_to_end] {
            assert!(state.has_staged_offset("g", "k") || first_to_end == 1);
            let end = TransactionEnd {
                issuer: issuer(index),
                is_commit: true,
                bumps_epoch: true,
                new_producer_id: 9,
                control_record: b"c",
            };
            apply(&mut state, Command::EndTransaction(end));
        }
        assert_eq!(state.committed_offset("g", "k").unwrap().offset, 11);
        assert!(!state.has_staged_offset("g", "k") && state.staged.is_empty());
    }
}

#[test]
fn offset_does_not_expire_while_staged_or_newer_than_cutoff() {
    let mut state = state_after_transaction(None, true);
    let commit = Command::CommitOffset {
        group: "g",
        log: "k",
        offset: 1,
        metadata: b"",
        mode: crate::OffsetCommitMode::Overwrite,
    };
    let staged = Command::StageOffset {
        issuer: transactional_producer(0, 0),
        group: "g",
        log: "k",
        offset: 2,
        metadata: b"",
    };
    let expire = |time_ms| Command::ExpireOffset { group: "g", log: "k", time_ms };
    state.set_time(50);
    apply(&mut state, commit);
    apply(&mut state, staged);
    assert_eq!(apply(&mut state, expire(50)), Outcome::NotFound);
    end_transaction(&mut state, 0, false, true);
    assert_eq!(apply(&mut state, expire(49)), Outcome::NotFound);
    assert_eq!(apply(&mut state, expire(50)), Outcome::Done);
}

#[test]
fn transactional_id_and_its_producer_expire_unless_transaction_is_open() {
    let expire = |state: &mut State, time_ms| {
        let expiration = Expiration { time_ms, max_count: 9 };
        apply(state, Command::ExpireTransactionalIds(expiration));
        apply(state, Command::ExpireProducers(expiration));
        (state.transactions.len(), state.producers.len())
    };
    let mut state = state_after_transaction(None, true);
    assert_eq!(expire(&mut state, 0), (0, 0));
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(0)), Outcome::UnknownProducer);
    assert_eq!(init_producer(&mut state, None), producer_assigned_outcome(PRODUCER, 0));
    assert_eq!(append_as_producer(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
    state.set_time(50_000);
    assert_eq!(expire(&mut state, 40_000), (1, 1));
    assert_eq!(end_transaction(&mut state, 0, true, true), producer_assigned_outcome(PRODUCER, 1));
    assert_eq!(expire(&mut state, 49_999), (1, 1));
    assert_eq!(expire(&mut state, 51_000), (0, 0));
    assert!(state.transactional_ids.is_empty() && state.idle_transactions.is_empty());
}
