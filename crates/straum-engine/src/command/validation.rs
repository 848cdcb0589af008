//! Command validation. The journal rejects commands that are oversized or invalid.

use super::encoding::SEQUENCE_MODULUS;
use super::share::{DeadLetters, MAX_SHARE_MEMBER_BYTES, ShareAction, ShareCommand, Transition};
use super::{
    ABORTED_INDEX_SUFFIX, Append, COMPACTED_PREFIX, Command, MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES,
    MAX_PAYLOAD_BYTES, MAX_VALUE_BYTES, ProducerSequence, TOPIC_PREFIX,
};
use crate::errors::Rejection;

/// Rejects a command that is oversized or invalid.
#[inline]
pub(crate) fn validate_command(command: &Command<'_>) -> Result<(), Rejection> {
    let check_name = |part, name: &str| Rejection::check_size(part, name.len(), MAX_NAME_BYTES);
    let check_value =
        |part, value: &[u8]| Rejection::check_size(part, value.len(), MAX_VALUE_BYTES);
    // Only the engine may append to an aborted-transaction index, but retention may truncate it.
    let check_log_name = |log_name: &str| {
        check_name("log name", log_name)?;
        if log_name.ends_with(ABORTED_INDEX_SUFFIX) {
            return Err(Rejection::Invalid(
                "the log name is reserved for an aborted-transaction index",
            ));
        }
        Ok(())
    };
    let check_topic = |register: &str| {
        check_name("name", register)?;
        if !register.starts_with(TOPIC_PREFIX) {
            return Err(Rejection::Invalid(
                "the name of a topic register must start with the topic prefix",
            ));
        }
        Ok(())
    };
    match command {
        Command::Append(Append { log, payload, count, producer, .. }) => {
            check_log_name(log)?;
            Rejection::check_size("payload", payload.len(), MAX_PAYLOAD_BYTES)?;
            if *count == 0 {
                return Err(Rejection::Invalid("a payload must occupy at least one offset"));
            }
            let is_out_of_range =
                |producer: &ProducerSequence| producer.first_sequence >= SEQUENCE_MODULUS;
            if producer.as_ref().is_some_and(is_out_of_range) {
                return Err(Rejection::Invalid("the producer sequence number must be below 2^31"));
            }
            Ok(())
        }
        Command::CommitOffset { group, log, metadata, .. } => {
            check_name("group", group).and_then(|()| check_name("log name", log))?;
            check_value("metadata", metadata)
        }
        Command::DeleteOffset { group, log } => {
            check_name("group", group).and_then(|()| check_name("log name", log))
        }
        Command::SetRegister { name: register, value: new_value } => {
            check_name("name", register)?;
            if register.starts_with(TOPIC_PREFIX) {
                return Err(Rejection::Invalid("a topic register cannot be set directly"));
            }
            check_value("value", new_value.unwrap_or_default())
        }
        Command::PutTopic { register, metadata, .. } => {
            check_topic(register).and_then(|()| check_value("metadata", metadata))
        }
        Command::DeleteTopic { register } => check_topic(register),
        Command::DeleteLog { log } => check_log_name(log),
        Command::Truncate { log, .. } => check_name("log name", log),
        Command::Compact { log, prefix, checkpoint, .. } => {
            check_log_name(log).and_then(|()| check_log_name(prefix))?;
            Rejection::check_size("cleaner checkpoint", checkpoint.len(), MAX_CHECKPOINT_BYTES)?;
            if prefix
                .split_once(COMPACTED_PREFIX)
                .is_none_or(|(owner, suffix)| owner != *log || suffix.contains(COMPACTED_PREFIX))
            {
                return Err(Rejection::Invalid("the compacted prefix does not belong to this log"));
            }
            Ok(())
        }
        Command::InitProducer { transactional_id, .. } => {
            check_name("transactional id", transactional_id)
        }
        Command::AddToTransaction { issuer, participant } => {
            check_name("transactional id", issuer.transactional_id)?;
            check_name("name", participant.name())
        }
        Command::StageOffset { issuer, group, log, metadata, .. } => {
            check_name("transactional id", issuer.transactional_id)?;
            check_name("group", group).and_then(|()| check_name("log name", log))?;
            check_value("metadata", metadata)
        }
        Command::EndTransaction(end) => {
            check_name("transactional id", end.issuer.transactional_id)?;
            check_value("control record", end.control_record)
        }
        Command::ExpireOffset { group, log, .. } => {
            check_name("group", group).and_then(|()| check_name("log name", log))
        }
        Command::ExpireProducers(_) | Command::ExpireTransactionalIds(_) => Ok(()),
        Command::Share(command) => validate_share_command(command),
        Command::AppendRef(_) => {
            Err(Rejection::Invalid("payload references are valid only in a cluster journal"))
        }
    }
}

fn validate_share_command(command: &ShareCommand<'_>) -> Result<(), Rejection> {
    Rejection::check_size("group", command.group.len(), MAX_NAME_BYTES)?;
    Rejection::check_size("log name", command.log.len(), MAX_NAME_BYTES)?;
    match command.action {
        ShareAction::Update { member, .. } => {
            Rejection::check_size("member id", member.len(), MAX_SHARE_MEMBER_BYTES)
        }
        ShareAction::Archive { ranges, .. }
            if ranges.iter().any(|(_, transition)| transition != Transition::Archive) =>
        {
            Err(Rejection::Invalid("archiving allows no other transition"))
        }
        ShareAction::Archive {
            dead_letters: Some(DeadLetters { log, payload, count }), ..
        } => validate_command(&Command::Append(Append { count, ..Append::new(log, payload) })),
        _ => Ok(()),
    }
}
