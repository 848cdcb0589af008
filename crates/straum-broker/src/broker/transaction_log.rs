//! Logs the transitions of transactions at debug level. Each transition is a command, so the broker
//! that proposes the command logs the transition, once the command's outcome is durable.

use straum_engine::{
    Append, Command, Outcome, ProducerEpoch, TransactionParticipant, TransactionalProducer,
    WriteBatch, split_partition_log,
};
use tracing::{Level, Span, debug};
use uuid::Uuid;

use super::{Broker, ProposalRecipient, WriteResult};
use crate::logging::{TRANSACTIONS_TARGET, truncate_for_log};

/// A proposed command that affects a transactional id.
#[derive(Debug)]
struct Step {
    action: Action,
    transactional_id: String,
    /// The producer that has issued the command, if the command names a producer.
    producer: Option<ProducerEpoch>,
    /// Whether the transaction was open when the command was proposed.
    was_open: bool,
}

#[derive(Debug)]
enum Action {
    Init {
        timeout_ms: u32,
    },
    AddPartition(String),
    AddGroup(String),
    /// Appends records or stages an offset, which can begin a transaction (KIP-890).
    Write,
    Commit,
    Abort,
}

/// Returns whether transactions are logged.
pub(super) fn is_enabled() -> bool {
    tracing::enabled!(target: TRANSACTIONS_TARGET, Level::DEBUG)
}

/// Returns a recipient that logs the transitions of a write batch, and then passes the result on.
#[cold]
pub(super) fn observe(
    broker: &Broker,
    batch: &WriteBatch,
    recipient: ProposalRecipient,
) -> ProposalRecipient {
    let ProposalRecipient::Task(callback) = recipient else { return recipient };
    let mut steps = Vec::new();
    for command in batch.commands() {
        if let Command::ExpireTransactionalIds(expiration) = command {
            let idle_since_ms = expiration.time_ms;
            debug!(target: TRANSACTIONS_TARGET, idle_since_ms, "expiring idle transactional ids");
        }
        steps.push(Step::from_command(broker, &command));
    }
    let request = Span::current();
    ProposalRecipient::Task(Box::new(move |result| {
        request.in_scope(|| log_steps(&steps, &result));
        callback(result);
    }))
}

/// Logs the steps of a write batch. `steps` has an element for each command.
fn log_steps(steps: &[Option<Step>], result: &WriteResult) {
    let Ok(outcomes) = result else { return }; // The proposer reports a failed write.
    let mut has_begun = false;
    for (step, outcome) in steps.iter().zip(outcomes) {
        let Some(step) = step else { continue };
        // Only the commands that add to a transaction have these outcomes.
        let has_added = matches!(outcome, Outcome::Done | Outcome::Appended(_));
        if has_added && !step.was_open && !has_begun {
            has_begun = true;
            step.log_begin();
        }
        step.log(*outcome);
    }
}

/// Logs an event with the fields that identify a step's producer, and then the given fields.
macro_rules! log_step {
    ($message:literal, $step:expr $(, $field:ident)*) => {
        tracing::event!(
            target: TRANSACTIONS_TARGET,
            Level::DEBUG,
            transactional_id = $step.transactional_id,
            producer_id = $step.producer.map(|producer| producer.id),
            epoch = $step.producer.map(|producer| producer.epoch),
            $($field,)*
            $message
        )
    };
}

impl Step {
    fn from_command(broker: &Broker, command: &Command<'_>) -> Option<Self> {
        let step = |action, transactional_id: &str, producer| {
            let state = broker.engine().transaction(transactional_id);
            let was_open = state.is_some_and(|state| state.started_at_ms.is_some());
            let transactional_id = truncate_for_log(transactional_id).to_owned();
            Self { action, transactional_id, producer, was_open }
        };
        let issued = |action, issuer: TransactionalProducer<'_>| {
            step(action, issuer.transactional_id, Some(issuer.producer))
        };
        Some(match *command {
            Command::InitProducer { transactional_id, timeout_ms, expected, .. } => {
                step(Action::Init { timeout_ms }, transactional_id, expected)
            }
            Command::AddToTransaction { issuer, participant } => {
                issued(Action::add(broker, participant)?, issuer)
            }
            Command::StageOffset { issuer, .. } => issued(Action::Write, issuer),
            Command::Append(Append { producer: Some(sender), transaction: Some(_), .. }) => {
                let producer = ProducerEpoch { id: sender.id, epoch: sender.epoch };
                step(Action::Write, broker.engine().transactional_id(sender.id)?, Some(producer))
            }
            Command::EndTransaction(end) if end.is_commit => issued(Action::Commit, end.issuer),
            Command::EndTransaction(end) => issued(Action::Abort, end.issuer),
            _ => return None,
        })
    }

    fn log_begin(&self) {
        log_step!("transaction began", self);
    }

    fn log(&self, outcome: Outcome) {
        match (&self.action, outcome) {
            (Action::Init { timeout_ms }, Outcome::ProducerAssigned(assigned)) => debug!(
                target: TRANSACTIONS_TARGET,
                transactional_id = self.transactional_id,
                producer_id = assigned.id,
                epoch = assigned.epoch,
                timeout_ms,
                "transactional producer initialized"
            ),
            (Action::AddPartition(partition), Outcome::Done) => {
                log_step!("partition added to a transaction", self, partition);
            }
            (Action::AddGroup(group), Outcome::Done) => {
                log_step!("group added to a transaction", self, group);
            }
            (Action::Write, Outcome::Done | Outcome::Appended(_) | Outcome::Duplicate(_)) => {}
            (Action::Commit, Outcome::ProducerAssigned(next)) => {
                let next_epoch = next.epoch;
                log_step!("transaction committed", self, next_epoch);
            }
            (Action::Abort, Outcome::ProducerAssigned(next)) => {
                let next_epoch = next.epoch;
                log_step!("transaction aborted", self, next_epoch);
            }
            (action, outcome) => {
                let action = tracing::field::debug(action);
                let outcome = tracing::field::debug(outcome);
                log_step!("transaction step rejected", self, action, outcome);
            }
        }
    }
}

impl Action {
    /// Returns `None` for a partition whose topic has been deleted.
    fn add(broker: &Broker, participant: TransactionParticipant<'_>) -> Option<Self> {
        Some(match participant {
            TransactionParticipant::Log(log) => {
                let (topic_id, partition) = split_partition_log(log)?;
                let topic = broker.image().topic_by_id(Uuid::from_u128(topic_id))?;
                Self::AddPartition(format!("{}-{partition}", topic.name))
            }
            TransactionParticipant::Group(id) => Self::AddGroup(truncate_for_log(id).to_owned()),
        })
    }
}
