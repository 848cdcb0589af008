//! Splits a history with transactions into a `read_uncommitted` and a `read_committed` view, so
//! that the other checks can ignore transactions.

use std::borrow::Cow;
use std::collections::HashMap;

use crate::history::{Action, History, Operation, OperationError, Outcome};

/// Returns both views, or just the history itself if it has no transactions.
pub(super) fn isolation_views(history: &History) -> Vec<Cow<'_, History>> {
    if !history.operations.iter().any(|operation| operation.transaction.is_some()) {
        return vec![Cow::Borrowed(history)];
    }
    vec![Cow::Owned(read_uncommitted_view(history)), Cow::Owned(read_committed_view(history))]
}

/// Returns the `EndTxn` operation of each transaction, keyed by transaction number.
pub(super) fn transaction_ends(history: &History) -> HashMap<u32, &Operation> {
    let ends = history.operations.iter();
    let ends = ends.filter(|operation| matches!(operation.action, Action::EndTransaction { .. }));
    ends.filter_map(|operation| Some((operation.transaction?, operation))).collect()
}

/// Builds the view in which each send keeps its own outcome.
fn read_uncommitted_view(history: &History) -> History {
    let mut view = history.clone();
    for operation in &mut view.operations {
        if operation.read_committed {
            exclude_from_view(operation);
        }
    }
    view
}

/// Builds the view in which sends and offset commits take the outcome and completion time of their
/// transaction.
fn read_committed_view(history: &History) -> History {
    let ends = transaction_ends(history);
    let mut view = history.clone();
    for operation in &mut view.operations {
        match (operation.transaction, &operation.action) {
            (_, Action::EndTransaction { .. }) => {}
            (Some(transaction), _) => match ends.get(&transaction) {
                Some(end) if end.action == (Action::EndTransaction { commits: true }) => {
                    operation.completed_ns = end.completed_ns;
                    if end.outcome != Outcome::Ok {
                        operation.outcome.clone_from(&end.outcome);
                    }
                }
                _ => {
                    let text = "its transaction was aborted".into();
                    operation.outcome = Outcome::Fail(OperationError { code: 0, text });
                }
            },
            // The final polls must reach the same end offsets at both isolation levels.
            (None, Action::ListEndOffsets { .. }) if operation.is_final => {}
            (None, Action::Poll { .. } | Action::ListEndOffsets { .. })
                if !operation.read_committed =>
            {
                exclude_from_view(operation);
            }
            _ => {}
        }
    }
    view
}

/// Marks an operation as indeterminate, so that the checks ignore it.
fn exclude_from_view(operation: &mut Operation) {
    let text = "excluded from this view".into();
    operation.outcome = Outcome::Info(OperationError { code: 0, text });
}
