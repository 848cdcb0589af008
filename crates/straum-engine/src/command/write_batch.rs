//! Write batches, and their encoding in a shared journal.
//!
//! ```text
//! write-batch = (9 conditions (register version){conditions} commands)? command{commands}
//! ```
//!
//! A write batch without conditions is just its commands: nothing depends on where it ends.

use ::bytes::Bytes;

use super::bytes::{CONDITIONS, command_bytes, name, put_command, take_command};
use super::limits::check;
use super::{Append, Command, MAX_NAME_BYTES, RegisterVersion};
use crate::bytes::{ByteReader, put_bytes, put_varint};
use crate::errors::Refused;

/// A precondition of a [`WriteBatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The register's name, at most [`MAX_NAME_BYTES`].
    pub register: Box<str>,
    /// The version that the register must have; 0 if it must not exist.
    pub version: RegisterVersion,
}

/// Commands that commit together, with the conditions under which they run.
///
/// The conditions are evaluated when the batch is applied, before its first command. If one fails, no command runs, and
/// the outcome of each is [`Outcome::Conflict`](super::Outcome::Conflict). Otherwise all run in order, each with its own
/// outcome.
///
/// Building a batch cannot fail. If a command or a condition is beyond the limits, writing the batch fails with
/// [`Refused`].
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    conditions: Vec<Condition>,
    /// The commands. Appends whose payloads are in `payloads` are encoded with an empty one.
    encoded: Vec<u8>,
    /// Payloads held by reference, each with the index of its command, in order.
    payloads: Vec<(usize, Bytes)>,
    len: usize,
    max_bytes: Option<usize>,
    names_registers: bool,
    /// The first violation of a limit. Commands that violate one are not encoded.
    refused: Option<Refused>,
}

impl WriteBatch {
    /// An empty batch that is refused, and stops growing, if the commands pushed to it exceed `max_bytes` when encoded.
    pub fn with_limit(max_bytes: usize) -> Self {
        Self { max_bytes: Some(max_bytes), ..Self::default() }
    }

    /// Adds the condition that a register has this version, or does not exist if the version is 0.
    pub fn require(&mut self, register: &str, version: RegisterVersion) {
        self.admit(Refused::at_most("name", register.len(), MAX_NAME_BYTES));
        self.conditions.push(Condition { register: register.into(), version });
    }

    /// Adds a command, and copies all that it borrows.
    pub fn push(&mut self, command: &Command<'_>) {
        let bytes = command_bytes(command);
        let fits =
            |max_bytes| Refused::at_most("write batch", self.encoded.len() + bytes, max_bytes);
        if self.admit(check(command).and(self.max_bytes.map_or(Ok(()), fits))) {
            self.encoded.reserve(bytes);
            self.names_registers |= command.register().is_some();
            put_command(command, &mut self.encoded);
        }
        self.len += 1;
    }

    /// Adds an append of `payload` without copying it.
    ///
    /// # Panics
    /// If `append.record` is not empty.
    pub fn push_append(&mut self, append: &Append<'_>, payload: Bytes) {
        assert!(append.record.is_empty(), "the payload takes the place of the record");
        if self.admit(check(&Command::Append(Append { record: &payload, ..*append }))) {
            self.encoded.reserve(append.log.len() + APPEND_FIELDS_BYTES);
            put_command(&Command::Append(*append), &mut self.encoded);
            self.payloads.push((self.len, payload));
        }
        self.len += 1;
    }

    fn admit(&mut self, checked: Result<(), Refused>) -> bool {
        checked.map_err(|refused| _ = self.refused.get_or_insert(refused)).is_ok()
    }

    /// The number of commands.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no command. There may be conditions.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The registers that its [`Set`](Command::Set), [`PutTopic`](Command::PutTopic) and
    /// [`DeleteTopic`](Command::DeleteTopic) commands name, in order. Decodes nothing if there is no such command.
    pub fn registers(&self) -> impl Iterator<Item = &str> {
        let decoded = if self.names_registers { self.len } else { 0 };
        self.commands().take(decoded).filter_map(|command| command.register())
    }

    /// Fails if a command or a condition is beyond the limits.
    pub(crate) fn check(&self) -> Result<(), Refused> {
        self.refused.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    pub(crate) fn commands(&self) -> impl Iterator<Item = Command<'_>> {
        let mut reader = ByteReader(&self.encoded);
        let mut payloads = self.payloads.iter().peekable();
        (0..self.len).map_while(move |index| {
            let mut command = take_command(&mut reader)?;
            if let Command::Append(append) = &mut command
                && let Some((_, payload)) = payloads.next_if(|(of, _)| *of == index)
            {
                append.record = payload;
            }
            Some(command)
        })
    }

    /// Appends the encoding of a batch that has passed [`check`](Self::check).
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_conditions(&self.conditions, self.len, out);
        if self.payloads.is_empty() {
            out.extend_from_slice(&self.encoded);
        } else {
            self.commands().for_each(|command| put_command(&command, out));
        }
    }
}

/// The usual size of an encoded append without its log name and its payload, in bytes, rounded up.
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
        let mut batch = Self::default();
        batch.extend(commands);
        batch
    }
}

/// Appends the conditions of a write batch, which its `commands` commands must follow.
pub(crate) fn put_conditions(conditions: &[Condition], commands: usize, out: &mut Vec<u8>) {
    if conditions.is_empty() {
        return;
    }
    out.push(CONDITIONS);
    put_varint(conditions.len() as u64, out);
    for Condition { register, version } in conditions {
        put_bytes(register.as_bytes(), out);
        put_varint(*version, out);
    }
    put_varint(commands as u64, out);
}

/// A decoded write batch, with at least one command. Adjacent batches without conditions are decoded as one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DecodedBatch<'a> {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) commands: Vec<Command<'a>>,
}

impl<'a> DecodedBatch<'a> {
    /// Takes a write batch; none if these bytes do not begin with one.
    pub(crate) fn take(reader: &mut ByteReader<'a>) -> Option<Self> {
        let mut batch = Self::default();
        if let Some(rest) = reader.0.strip_prefix(&[CONDITIONS]) {
            reader.0 = rest;
            for _ in 0..reader.varint().filter(|conditions| *conditions > 0)? {
                let (register, version) = (name(reader)?.into(), reader.varint()?);
                batch.conditions.push(Condition { register, version });
            }
            for _ in 0..reader.varint()? {
                batch.commands.push(take_command(reader)?);
            }
        } else {
            while reader.0.first().is_some_and(|kind| *kind != CONDITIONS) {
                batch.commands.push(take_command(reader)?);
            }
        }
        (!batch.commands.is_empty()).then_some(batch)
    }

    /// The write batches with which these bytes begin.
    pub(crate) fn all(bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut reader = ByteReader(bytes);
        std::iter::from_fn(move || Self::take(&mut reader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPEND: Command<'_> = Command::Append(Append::record("k", b"payload"));
    const SET: Command<'_> = Command::Set { name: "r", value: Some(b"v") };
    const DELETE: Command<'_> = Command::DeleteTopic { register: "topic/t" };

    fn conditional() -> WriteBatch {
        let mut batch = WriteBatch::from(SET);
        batch.require("a", 0);
        batch.push_append(&Append::record("k", b""), Bytes::from_static(b"payload"));
        batch.extend([APPEND, DELETE]);
        batch.require("b", 300);
        batch
    }

    #[test]
    fn conditions_cover_exactly_the_commands_of_their_batch() {
        let mut bytes = Vec::new();
        for batch in [APPEND.into(), SET.into(), conditional(), APPEND.into()] {
            WriteBatch::encode(&batch, &mut bytes);
        }
        let conditions = [("a", 0), ("b", 300)]
            .map(|(register, version)| Condition { register: register.into(), version });
        let expected = [
            (vec![], vec![APPEND, SET]),
            (conditions.into(), vec![SET, APPEND, APPEND, DELETE]),
            (vec![], vec![APPEND]),
        ];
        let expected = expected.map(|(conditions, commands)| DecodedBatch { conditions, commands });
        assert_eq!(DecodedBatch::all(&bytes).collect::<Vec<_>>(), expected);
    }

    /// The example in `docs/format.md`.
    #[test]
    fn the_encoding_is_the_documented_one() {
        let (mut batch, mut bytes) = (WriteBatch::from(SET), Vec::new());
        batch.require("r", 7);
        batch.encode(&mut bytes);
        assert_eq!(bytes, [9, 1, 1, b'r', 7, 1, 5, 1, b'r', 2, b'v']);
    }

    #[test]
    fn a_truncated_conditional_batch_is_rejected() {
        let mut bytes = Vec::new();
        conditional().encode(&mut bytes);
        for length in 0..bytes.len() {
            assert_eq!(DecodedBatch::take(&mut ByteReader(&bytes[..length])), None);
        }
    }

    #[test]
    fn registers_are_those_of_commands_and_not_of_conditions() {
        assert_eq!(conditional().registers().collect::<Vec<_>>(), ["r", "topic/t"]);
        assert_eq!(WriteBatch::from(APPEND).registers().count(), 0);
    }
}
