//! The rules of transactions, one by one.

use super::*;
use crate::command::{Command, Producer};

const PRODUCER: u64 = 7;

fn by(epoch: u16, transaction: u64) -> TransactionalProducer<'static> {
    let producer = ProducerEpoch { id: PRODUCER, epoch };
    TransactionalProducer { transactional_id: "t", producer, transaction }
}

fn apply(state: &mut State, command: Command<'_>) -> Outcome {
    state.apply(&command, RecordLocation::Memory)
}

/// Sends the command of a program that begins, or goes on with a producer.
fn initialize(state: &mut State, expected: Option<ProducerEpoch>) -> Outcome {
    let seen = state.transaction("t").map(|known| (known.producer, known.number));
    let (transactional_id, timeout_ms, new_producer) = ("t", 60_000, PRODUCER);
    apply(state, Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen })
}

fn end(state: &mut State, epoch: u16, commits: bool, raises_epoch: bool) -> Outcome {
    let by = by(epoch, 0);
    let end = TransactionEnd { by, commits, raises_epoch, new_producer: 99, control: b"c" };
    apply(state, Command::End(end))
}

fn send(state: &mut State, epoch: u16, first_sequence: u32, transaction: Option<u64>) -> Outcome {
    let producer = Some(Producer { id: PRODUCER, epoch, first_sequence });
    apply(state, Command::Append(Append { producer, transaction, ..Append::record("k", b"m") }))
}

fn producer(id: u64, epoch: u16) -> Outcome {
    Outcome::Producer(ProducerEpoch { id, epoch })
}

/// A transactional id with epoch 0, and how its last transaction ended.
fn after(last: Option<bool>, raises_epoch: bool) -> State {
    let mut state = State::default();
    assert_eq!(initialize(&mut state, None), producer(PRODUCER, 0));
    if let Some(commits) = last {
        assert_eq!(send(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
        end(&mut state, 0, commits, raises_epoch);
    }
    state
}

/// Kafka's `TransactionCoordinator`, since KAFKA-19367.
#[test]
fn an_end_without_an_open_transaction_is_a_retry_or_a_mistake() {
    use Outcome::{Fenced, NotInTransaction as State};
    let (now, raised) = (producer(PRODUCER, 1), producer(PRODUCER, 2));
    for (last, aborts_before, aborts, commits_before, commits) in
        [(Some(false), now, raised, State, State), (Some(true), State, raised, now, State)]
    {
        let again = |epoch, commits| end(&mut after(last, true), epoch, commits, true);
        assert_eq!([again(0, false), again(1, false)], [aborts_before, aborts], "{last:?}");
        assert_eq!([again(0, true), again(1, true)], [commits_before, commits], "{last:?}");
    }
    let never = |commits| end(&mut after(None, true), 0, commits, true);
    assert_eq!([never(false), never(true)], [now, State]);
    let done = producer(PRODUCER, 0);
    for (last, aborts, commits) in
        [(None, State, State), (Some(false), done, State), (Some(true), State, done)]
    {
        let again = |epoch, commits| end(&mut after(last, false), epoch, commits, false);
        assert_eq!([again(0, false), again(0, true)], [aborts, commits], "{last:?}");
        assert_eq!([again(1, false), again(1, true)], [Fenced, Fenced], "{last:?}");
    }
}

#[test]
fn a_program_that_begins_fences_the_one_before_and_one_that_goes_on_may_ask_twice() {
    let mut state = after(None, true);
    let first = ProducerEpoch { id: PRODUCER, epoch: 0 };
    assert_eq!(initialize(&mut state, Some(first)), producer(PRODUCER, 1));
    assert_eq!(initialize(&mut state, Some(first)), producer(PRODUCER, 1), "it asks again");
    assert_eq!(initialize(&mut state, None), producer(PRODUCER, 2));
    assert_eq!(initialize(&mut state, Some(first)), Outcome::Fenced);
    let second = ProducerEpoch { id: PRODUCER, epoch: 1 };
    assert_eq!(initialize(&mut state, Some(second)), Outcome::Fenced);
    assert_eq!(send(&mut state, 1, 0, Some(0)), Outcome::Fenced);
    assert_eq!(send(&mut state, 2, 0, Some(0)), Outcome::Appended(0));
    assert_eq!(initialize(&mut state, None), Outcome::Outdated(1), "its transaction is open");
}

/// A broker was halted with the command, and somebody else has begun since.
#[test]
fn a_late_initialize_fences_nobody() {
    let mut state = after(None, true);
    let seen = Some((ProducerEpoch { id: PRODUCER, epoch: 0 }, 1));
    assert_eq!(initialize(&mut state, None), producer(PRODUCER, 1));
    let late = Command::Initialize {
        transactional_id: "t",
        timeout_ms: 1,
        new_producer: 8,
        expected: None,
        seen,
    };
    assert_eq!(apply(&mut state, late), Outcome::Outdated(1));
    assert_eq!(send(&mut state, 1, 0, Some(0)), Outcome::Appended(0));
}

#[test]
fn after_the_last_epoch_comes_another_producer_and_a_retry_gets_the_same() {
    let mut state = after(None, true);
    let last = ProducerEpoch { id: PRODUCER, epoch: LAST_EPOCH };
    state.transactions.get_mut("t").unwrap().producer = last;
    assert_eq!(send(&mut state, LAST_EPOCH, 0, Some(0)), Outcome::Appended(0));
    for _ in 0..2 {
        assert_eq!(end(&mut state, LAST_EPOCH, true, true), producer(99, 0));
    }
    assert_eq!(send(&mut state, LAST_EPOCH, 1, Some(0)), Outcome::UnknownProducer);
    let mut state = after(None, true);
    state.transactions.get_mut("t").unwrap().producer = last;
    let known = state.transaction("t").unwrap();
    let go_on = Command::Initialize {
        transactional_id: "t",
        timeout_ms: 1,
        new_producer: 99,
        expected: Some(last),
        seen: Some((known.producer, known.number)),
    };
    assert_eq!(apply(&mut state, go_on), producer(99, 0));
    assert_eq!(initialize(&mut state, Some(last)), producer(99, 0));
}

#[test]
fn a_batch_that_overtakes_the_first_one_of_a_transaction_is_out_of_order() {
    let mut state = after(None, true);
    assert_eq!(send(&mut state, 0, 1, Some(0)), Outcome::OutOfOrder);
    assert_eq!(send(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
    assert_eq!(send(&mut state, 0, 1, Some(0)), Outcome::Appended(1));
    assert_eq!(send(&mut state, 0, 0, Some(0)), Outcome::Duplicate(0));
}

/// A broker was halted with it, and the producer has asked another one since.
#[test]
fn a_late_retry_of_an_end_does_not_end_the_next_transaction() {
    let mut state = after(Some(true), false);
    let (by, raises_epoch) = (by(0, 1), false);
    let end = TransactionEnd { by, commits: true, raises_epoch, new_producer: 99, control: b"c" };
    assert_eq!(apply(&mut state, Command::End(end)), producer(PRODUCER, 0));
    assert_eq!(send(&mut state, 0, 1, Some(0)), Outcome::Appended(2));
    assert_eq!(apply(&mut state, Command::End(end)), Outcome::Outdated(2));
    // So does a time-out that comes late: it raises no epoch.
    let mut state = after(Some(true), false);
    let timeout = TransactionEnd { commits: false, raises_epoch: true, ..end };
    assert_eq!(apply(&mut state, Command::End(timeout)), Outcome::Outdated(2));
}

/// KAFKA-12671: else the log would never be stable again.
#[test]
fn a_record_that_comes_after_the_end_of_its_transaction_is_not_appended() {
    let mut state = after(None, false);
    let join = Command::Join { by: by(0, 1), part: TransactionPart::Log("k") };
    assert_eq!(send(&mut state, 0, 0, Some(1)), Outcome::NotInTransaction);
    assert_eq!(apply(&mut state, join), Outcome::Done);
    assert_eq!(send(&mut state, 0, 0, Some(1)), Outcome::Appended(0));
    assert_eq!(end(&mut state, 0, true, false), producer(PRODUCER, 0));
    assert_eq!(send(&mut state, 0, 0, Some(1)), Outcome::Duplicate(0), "it was there in time");
    assert_eq!(send(&mut state, 0, 1, Some(1)), Outcome::Outdated(2));
    assert_eq!(send(&mut state, 0, 1, Some(2)), Outcome::NotInTransaction);
    assert_eq!(send(&mut state, 0, 1, None), Outcome::NotInTransaction);
    assert_eq!(state.logs.unstable.first_open(0), None);
}

#[test]
fn of_two_staged_offsets_the_later_one_stays_whichever_transaction_ends_last() {
    for first_to_end in [0, 1] {
        let mut state = State::default();
        let ids = ["t", "u"];
        for (id, new_producer) in ids.into_iter().zip([1, 2]) {
            let initialize = Command::Initialize {
                transactional_id: id,
                timeout_ms: 1,
                new_producer,
                expected: None,
                seen: None,
            };
            apply(&mut state, initialize);
        }
        let by = |index: usize| {
            let producer = ProducerEpoch { id: index as u64 + 1, epoch: 0 };
            TransactionalProducer { transactional_id: ids[index], producer, transaction: 0 }
        };
        for index in 0..2 {
            let (group, log, offset) = ("g", "k", 10 + index as u64);
            let staged = Command::Stage { by: by(index), group, log, offset, metadata: b"" };
            assert_eq!(apply(&mut state, staged), Outcome::Done);
        }
        for index in [first_to_end, 1 - first_to_end] {
            assert!(state.is_staged("g", "k") || first_to_end == 1);
            let end = TransactionEnd {
                by: by(index),
                commits: true,
                raises_epoch: true,
                new_producer: 9,
                control: b"c",
            };
            apply(&mut state, Command::End(end));
        }
        assert_eq!(state.committed("g", "k").unwrap().offset, 11);
        assert!(!state.is_staged("g", "k") && state.staged.is_empty());
    }
}

#[test]
fn an_old_offset_stays_while_a_transaction_may_replace_it_and_if_it_is_newer_than_was_thought() {
    let mut state = after(None, true);
    let commit = Command::Commit {
        group: "g",
        log: "k",
        offset: 1,
        metadata: b"",
        mode: crate::OffsetCommitMode::Set,
    };
    let staged = Command::Stage { by: by(0, 0), group: "g", log: "k", offset: 2, metadata: b"" };
    let expire = |time_ms| Command::Expire { group: "g", log: "k", time_ms };
    state.set_time(50);
    apply(&mut state, commit);
    apply(&mut state, staged);
    assert_eq!(apply(&mut state, expire(50)), Outcome::Absent);
    end(&mut state, 0, false, true);
    assert_eq!(apply(&mut state, expire(49)), Outcome::Absent);
    assert_eq!(apply(&mut state, expire(50)), Outcome::Done);
}

#[test]
fn a_transactional_id_is_forgotten_after_a_week_unless_its_transaction_is_open() {
    let mut state = after(None, true);
    state.set_time(EXPIRES_MS - 1);
    assert!(state.transaction("t").is_some());
    state.set_time(EXPIRES_MS);
    assert_eq!(send(&mut state, 0, 0, Some(0)), Outcome::UnknownProducer);
    assert_eq!(initialize(&mut state, None), producer(PRODUCER, 0));
    assert_eq!(send(&mut state, 0, 0, Some(0)), Outcome::Appended(0));
    state.set_time(10 * EXPIRES_MS);
    assert!(state.transaction("t").is_some());
    assert_eq!(end(&mut state, 0, true, true), producer(PRODUCER, 1));
    state.set_time(20 * EXPIRES_MS);
    state.freeze();
    assert_eq!((state.transactions.count(), state.transactional_ids.len()), (0, 0));
}
