//! The limits of commands: a journal refuses those that are too large or invalid.

use super::bytes::SEQUENCES;
use super::{
    ABORTED, Append, COPIES, Command, MAX_NAME_BYTES, MAX_NOTE_BYTES, MAX_RECORD_BYTES,
    MAX_VALUE_BYTES, Producer, TOPIC_PREFIX,
};
use crate::errors::Refused;

/// Refuses a command that is too large or invalid.
#[inline]
pub(crate) fn check(command: &Command<'_>) -> Result<(), Refused> {
    let name = |what, name: &str| Refused::at_most(what, name.len(), MAX_NAME_BYTES);
    let value = |what, value: &[u8]| Refused::at_most(what, value.len(), MAX_VALUE_BYTES);
    // Only the engine appends to an index. Whoever removes old records may cut it.
    let key = |key: &str| {
        name("key", key)?;
        if key.ends_with(ABORTED) {
            return Err(Refused::Malformed("this key is that of a transaction index"));
        }
        Ok(())
    };
    let topic = |register: &str| {
        name("name", register)?;
        if !register.starts_with(TOPIC_PREFIX) {
            return Err(Refused::Malformed("the register of a topic must have the topic prefix"));
        }
        Ok(())
    };
    match command {
        Command::Append(Append { log, record, count, producer, .. }) => {
            key(log)?;
            Refused::at_most("record", record.len(), MAX_RECORD_BYTES)?;
            if *count == 0 {
                return Err(Refused::Malformed("a record takes at least one offset"));
            }
            let too_high = |producer: &Producer| producer.first_sequence >= SEQUENCES;
            if producer.as_ref().is_some_and(too_high) {
                return Err(Refused::Malformed("a producer's sequence is below 2^31"));
            }
            Ok(())
        }
        Command::Commit { group, log, metadata, .. } => {
            name("group", group).and_then(|()| name("key", log))?;
            value("metadata", metadata)
        }
        Command::Uncommit { group, log } => name("group", group).and_then(|()| name("key", log)),
        Command::Set { name: register, value: new } => {
            name("name", register)?;
            if register.starts_with(TOPIC_PREFIX) {
                return Err(Refused::Malformed("the register of a topic cannot be set directly"));
            }
            value("value", new.unwrap_or_default())
        }
        Command::PutTopic { register, metadata, .. } => {
            topic(register).and_then(|()| value("metadata", metadata))
        }
        Command::DeleteTopic { register } => topic(register),
        Command::Drop { log } => key(log),
        Command::Cut { log, .. } => name("key", log),
        Command::Compact { log, copies, note, .. } => {
            key(log).and_then(|()| key(copies))?;
            Refused::at_most("note", note.len(), MAX_NOTE_BYTES)?;
            if copies.split_once(COPIES).is_none_or(|(of, own)| of != *log || own.contains(COPIES))
            {
                return Err(Refused::Malformed("copies belong to the log that their key names"));
            }
            Ok(())
        }
        Command::Initialize { transactional_id, .. } => name("transactional id", transactional_id),
        Command::Join { by, part } => {
            name("transactional id", by.transactional_id)?;
            name("name", part.name().1)
        }
        Command::Stage { by, group, log, metadata, .. } => {
            name("transactional id", by.transactional_id)?;
            name("group", group).and_then(|()| name("key", log))?;
            value("metadata", metadata)
        }
        Command::End(end) => {
            name("transactional id", end.by.transactional_id)?;
            value("control record", end.control)
        }
        Command::Expire { group, log, .. } => name("group", group).and_then(|()| name("key", log)),
        Command::AppendReference(_) => Err(Refused::Malformed("only a shared journal has objects")),
    }
}
