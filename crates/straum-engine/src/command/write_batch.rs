//! Write batches, and their encoding in a cluster journal.
//!
//! ```text
//! write-batch = conditional | command+
//! conditional = CONDITIONS condition-count condition{condition-count}
//!               command-count command{command-count}
//! condition   = register-name version
//! ```
//!
//! `CONDITIONS` is the byte 9, with which no command starts. Counts and versions are varints.
//!
//! A write batch without conditions is encoded as just its commands, because its boundaries do not
//! affect the outcome.

use ::bytes::Bytes;

use super::encoding::{CONDITIONS, encoded_len, put_command, read_command, read_name};
use super::validation::validate_command;
use super::{Append, Command, MAX_NAME_BYTES, RegisterVersion};
use crate::bytes::{ByteReader, put_bytes, put_varint};
use crate::errors::Rejection;

/// A precondition of a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Condition {
    /// The register's name, at most [`MAX_NAME_BYTES`].
    pub(crate) register: Box<str>,
    /// The version that the register must have; 0 if it must not exist.
    pub(crate) version: RegisterVersion,
}

/// The payload of an append that a [`WriteBatch`] holds by reference instead of encoding it.
#[derive(Clone, Debug)]
struct HeldPayload {
    command_index: usize,
    bytes: Bytes,
}

/// Commands that are applied atomically, and the conditions under which they are applied.
///
/// The conditions are evaluated before the first command. If any fails, no command runs and every
/// outcome is [`Outcome::Conflict`](super::Outcome::Conflict). Otherwise the commands run in order,
/// each with its own outcome.
///
/// Building a write batch never fails. If a command or a condition violates a limit, writing it
/// fails with a [`Rejection`].
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct WriteBatch {
    conditions: Vec<Condition>,
    /// The encoded commands. An append whose payload is in `payloads` is encoded with an empty
    /// payload.
    encoded: Vec<u8>,
    /// Invariant: ordered by command index, and each index is below `len`.
    payloads: Vec<HeldPayload>,
    /// The number of commands, including those that violate a limit.
    len: usize,
    max_bytes: Option<usize>,
    has_register_commands: bool,
    has_offset_commands: bool,
    has_share_commands: bool,
    /// See [`allow_reserve`](Self::allow_reserve).
    pub(crate) may_use_reserve: bool,
    /// See [`set_diskless`](Self::set_diskless).
    pub(crate) is_diskless: bool,
    /// The first limit violation. Commands that violate a limit are not encoded.
    rejection: Option<Rejection>,
}

impl WriteBatch {
    /// Creates an empty write batch with a limit on the encoded size of its commands. Once the
    /// limit is exceeded, the write batch stops growing and will be rejected.
    pub fn with_limit(max_bytes: usize) -> Self {
        Self { max_bytes: Some(max_bytes), ..Self::default() }
    }

    /// Adds the condition that a register has this version, or does not exist if the version is 0.
    pub fn require_version(&mut self, register: &str, version: RegisterVersion) {
        self.record_validation_result(Rejection::check_size(
            "name",
            register.len(),
            MAX_NAME_BYTES,
        ));
        self.conditions.push(Condition { register: register.into(), version });
    }

    /// Lets the write batch use the disk space, or the capacity of a cluster journal, that is
    /// reserved for deletions. This is for small writes that are needed in order to free space,
    /// such as a shorter retention.
    pub fn allow_reserve(&mut self) {
        self.may_use_reserve = true;
    }

    /// Sets whether the payloads bypass a journal that is in a database, and go straight to object
    /// storage. Such a write batch takes effect after all earlier appends, but later ones that do
    /// not append to its logs may overtake it. Other journals ignore this.
    pub fn set_diskless(&mut self, is_diskless: bool) {
        self.is_diskless = is_diskless;
    }

    /// Adds a command, copying all data that it borrows.
    pub fn push(&mut self, command: &Command<'_>) {
        let size_bytes = encoded_len(command);
        let check_limit = |max_bytes| {
            Rejection::check_size("write batch", self.encoded.len() + size_bytes, max_bytes)
        };
        let validation = validate_command(command).and(self.max_bytes.map_or(Ok(()), check_limit));
        if self.record_validation_result(validation) {
            self.encoded.reserve(size_bytes);
            self.has_register_commands |= command.target_register().is_some();
            self.has_offset_commands |= command.target_group().is_some();
            self.has_share_commands |= matches!(command, Command::Share(_));
            put_command(command, &mut self.encoded);
        }
        self.len += 1;
    }

    /// Adds an append of `payload` without copying it.
    ///
    /// # Panics
    /// Panics if `append.payload` is not empty.
    pub fn push_append(&mut self, append: &Append<'_>, payload: Bytes) {
        assert!(append.payload.is_empty(), "`append.payload` must be empty");
        let complete_append = Command::Append(Append { payload: &payload, ..*append });
        if self.record_validation_result(validate_command(&complete_append)) {
            self.encoded.reserve(append.log.len() + APPEND_FIELDS_BYTES);
            put_command(&Command::Append(*append), &mut self.encoded);
            self.payloads.push(HeldPayload { command_index: self.len, bytes: payload });
        }
        self.len += 1;
    }

    /// Removes the commands, and returns them. The conditions, options and any violation remain.
    pub(crate) fn take_commands(&mut self) -> Self {
        use std::mem::take;
        Self {
            encoded: take(&mut self.encoded),
            payloads: take(&mut self.payloads),
            len: take(&mut self.len),
            ..Self::default()
        }
    }

    /// Remembers the first violation. Returns whether `result` is `Ok`.
    fn record_validation_result(&mut self, result: Result<(), Rejection>) -> bool {
        let Err(rejection) = result else { return true };
        self.rejection.get_or_insert(rejection);
        false
    }

    /// Returns the approximate size of the commands, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.encoded.len() + self.payloads.iter().map(|held| held.bytes.len()).sum::<usize>()
    }

    /// Returns the number of commands.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no commands. There may still be conditions.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the registers named by the [`SetRegister`](Command::SetRegister),
    /// [`PutTopic`](Command::PutTopic) and [`DeleteTopic`](Command::DeleteTopic) commands, in
    /// order. Decodes nothing if there are no such commands.
    pub fn target_registers(&self) -> impl Iterator<Item = &str> {
        let commands_to_decode = if self.has_register_commands { self.len } else { 0 };
        self.commands().take(commands_to_decode).filter_map(|command| command.target_register())
    }

    /// Returns the groups whose committed or staged offsets the commands name, in order. Decodes
    /// nothing if there are no such commands.
    pub fn target_groups(&self) -> impl Iterator<Item = &str> {
        let commands_to_decode = if self.has_offset_commands { self.len } else { 0 };
        self.commands().take(commands_to_decode).filter_map(|command| command.target_group())
    }

    /// Returns the logs in which the share commands may make records available for a share group to
    /// acquire, in order. Decodes nothing if there are no such commands.
    pub fn target_share_logs(&self) -> impl Iterator<Item = &str> {
        let commands_to_decode = if self.has_share_commands { self.len } else { 0 };
        self.commands().take(commands_to_decode).filter_map(|command| command.target_share_log())
    }

    /// Returns whether all commands were added by [`push_append`](Self::push_append).
    pub fn has_only_appends(&self) -> bool {
        self.payloads.len() == self.len
    }

    /// Checks the limits of the write batch, in constant time.
    ///
    /// # Errors
    /// Returns the first violation of a limit by a command or a condition.
    pub fn validate(&self) -> Result<(), Rejection> {
        self.rejection.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    /// Returns the commands, without those that violate a limit.
    pub fn commands(&self) -> impl Iterator<Item = Command<'_>> {
        debug_assert!(self.payloads.last().is_none_or(|last| last.command_index < self.len));
        let mut reader = ByteReader(&self.encoded);
        let mut payloads = self.payloads.iter().peekable();
        (0..self.len).map_while(move |index| {
            let mut command = read_command(&mut reader)?;
            if let Command::Append(append) = &mut command
                && let Some(held) = payloads.next_if(|held| held.command_index == index)
            {
                append.payload = &held.bytes;
            }
            Some(command)
        })
    }

    /// Returns whether every command deletes a topic, a log or the start of a log.
    pub(crate) fn only_deletes_logs(&self) -> bool {
        self.commands().all(|command| {
            matches!(
                command,
                Command::DeleteTopic { .. } | Command::DeleteLog { .. } | Command::Truncate { .. }
            )
        })
    }

    /// Returns the log of each append, including those of dead letters.
    pub fn appended_logs(&self) -> impl Iterator<Item = &str> {
        self.commands().filter_map(|command| command.appended_log())
    }

    /// Encodes a write batch that has passed [`validate`](Self::validate).
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        debug_assert_eq!(self.rejection, None, "a command that violates a limit is not encoded");
        put_conditions(&self.conditions, self.len, out);
        if self.payloads.is_empty() {
            out.extend_from_slice(&self.encoded);
        } else {
            self.commands().for_each(|command| put_command(&command, out));
        }
    }
}

/// The typical size of an encoded append, excluding the log name and the payload, rounded up.
const APPEND_FIELDS_BYTES: usize = 40;

impl From<Command<'_>> for WriteBatch {
    fn from(command: Command<'_>) -> Self {
        Self::from_iter([command])
    }
}

impl<'a> Extend<Command<'a>> for WriteBatch {
    fn extend<I: IntoIterator<Item = Command<'a>>>(&mut self, commands: I) {
        commands.into_iter().for_each(|command| self.push(&command));
    }
}

impl<'a> FromIterator<Command<'a>> for WriteBatch {
    fn from_iter<I: IntoIterator<Item = Command<'a>>>(commands: I) -> Self {
        let mut write_batch = Self::default();
        write_batch.extend(commands);
        write_batch
    }
}

/// Encodes the conditions of a write batch. The caller must then encode exactly `command_count`
/// commands.
pub(crate) fn put_conditions(conditions: &[Condition], command_count: usize, out: &mut Vec<u8>) {
    if conditions.is_empty() {
        return;
    }
    out.push(CONDITIONS);
    put_varint(conditions.len() as u64, out);
    for Condition { register, version } in conditions {
        put_bytes(register.as_bytes(), out);
        put_varint(*version, out);
    }
    put_varint(command_count as u64, out);
}

/// A decoded write batch with at least one command. Adjacent unconditional write batches decode as
/// one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DecodedWriteBatch<'a> {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) commands: Vec<Command<'a>>,
}

impl<'a> DecodedWriteBatch<'a> {
    /// Decodes a write batch, or returns `None` if the input does not start with a valid one.
    pub(crate) fn decode(reader: &mut ByteReader<'a>) -> Option<Self> {
        let mut write_batch = Self::default();
        if reader.peek() == Some(CONDITIONS) {
            reader.byte()?;
            for _ in 0..reader.varint().filter(|conditions| *conditions > 0)? {
                let register = read_name(reader)?.into();
                let version = reader.varint()?;
                write_batch.conditions.push(Condition { register, version });
            }
            for _ in 0..reader.varint()? {
                write_batch.commands.push(read_command(reader)?);
            }
        } else {
            while reader.peek().is_some_and(|kind| kind != CONDITIONS) {
                write_batch.commands.push(read_command(reader)?);
            }
        }
        (!write_batch.commands.is_empty()).then_some(write_batch)
    }

    /// Decodes write batches up to the end of the input or the first invalid one.
    pub(crate) fn decode_all(bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut reader = ByteReader(bytes);
        std::iter::from_fn(move || Self::decode(&mut reader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPEND: Command<'_> = Command::Append(Append::new("k", b"payload"));
    const SET: Command<'_> = Command::SetRegister { name: "r", value: Some(b"v") };
    const DELETE: Command<'_> = Command::DeleteTopic { register: "topic/t" };

    fn conditional_write_batch() -> WriteBatch {
        let mut write_batch = WriteBatch::from(SET);
        write_batch.require_version("a", 0);
        write_batch.push_append(&Append::new("k", b""), Bytes::from_static(b"payload"));
        write_batch.extend([APPEND, DELETE]);
        write_batch.require_version("b", 300);
        write_batch
    }

    #[test]
    fn conditions_apply_only_to_their_own_write_batch() {
        let mut bytes = Vec::new();
        for write_batch in [APPEND.into(), SET.into(), conditional_write_batch(), APPEND.into()] {
            WriteBatch::encode(&write_batch, &mut bytes);
        }
        let conditions = [("a", 0), ("b", 300)]
            .map(|(register, version)| Condition { register: register.into(), version });
        let expected = [
            (vec![], vec![APPEND, SET]),
            (conditions.into(), vec![SET, APPEND, APPEND, DELETE]),
            (vec![], vec![APPEND]),
        ];
        let expected =
            expected.map(|(conditions, commands)| DecodedWriteBatch { conditions, commands });
        assert_eq!(DecodedWriteBatch::decode_all(&bytes).collect::<Vec<_>>(), expected);
    }

    /// Checks the example in `internals/formats.md`.
    #[test]
    fn encoding_matches_documentation() {
        let mut write_batch = WriteBatch::from(SET);
        let mut bytes = Vec::new();
        write_batch.require_version("r", 7);
        write_batch.encode(&mut bytes);
        assert_eq!(bytes, [9, 1, 1, b'r', 7, 1, 5, 1, b'r', 2, b'v']);
    }

    #[test]
    fn truncated_conditional_write_batch_is_rejected() {
        let mut bytes = Vec::new();
        conditional_write_batch().encode(&mut bytes);
        for length in 0..bytes.len() {
            assert_eq!(DecodedWriteBatch::decode(&mut ByteReader(&bytes[..length])), None);
        }
    }

    #[test]
    fn registers_excludes_condition_registers() {
        assert_eq!(
            conditional_write_batch().target_registers().collect::<Vec<_>>(),
            ["r", "topic/t"]
        );
        assert_eq!(WriteBatch::from(APPEND).target_registers().count(), 0);
    }
}
