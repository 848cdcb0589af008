//! The bytes of the shared journal: values in the store, and messages between replicas. Reading never panics: bytes of
//! another form are a [`FormatError`].
//!
//! ```text
//! value     = version (1) kind (1) identity (16) crc (4) body
//! body      = time batch+                kind 1, an entry
//!           | entry+                     kind 2, a run; each entry, a value, behind its length
//!           | position entry             kind 4, a tell; the entry, a value, to the end
//!           | batch                      kind 5, a forward
//!           |                            kind 6, alive
//! batch     = instance (8) number command*, behind their length
//! ```
//!
//! Numbers are varints but for the instance. The crc is of the identity, the kind, the place (the position of an entry
//! or the number of a run; 0 for messages) in 8 bytes each, and the body. `docs/format.md` draws it.

use std::fmt;

use crate::bytes::{ByteReader, put_bytes, put_varint};
use crate::command::bytes::take_command;
use crate::command::{Command, FormatLevel};
use crate::identity::{IDENTITY_BYTES, Identity};
use crate::offset::Position;

/// The version of all values but some entries.
pub(crate) const VERSION: u8 = 2;

/// The highest version of an entry.
const NEWEST: u8 = 4;

/// The version of an entry with commands of a level: older programs must end there, and say why.
fn version_of(level: FormatLevel) -> u8 {
    match level {
        FormatLevel::Basic => VERSION,
        FormatLevel::Copies => 3,
        FormatLevel::Transactions => NEWEST,
    }
}

const ENTRY: u8 = 1;
const RUN: u8 = 2;
const TELL: u8 = 4;
const FORWARD: u8 = 5;
const ALIVE: u8 = 6;

/// Bytes are not of this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FormatError {
    /// This program does not know their version.
    Version(u8),
    /// They are of another journal.
    OtherJournal,
    /// Their form or their checksum is wrong.
    Malformed,
}

impl fmt::Display for FormatError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(version) => {
                write!(f, "it is of version {version}, not {VERSION} to {NEWEST}")
            }
            Self::OtherJournal => f.write_str("it is of another journal"),
            Self::Malformed => f.write_str("it is malformed"),
        }
    }
}

impl std::error::Error for FormatError {}

/// A value whose checksum is right.
struct Value<'a> {
    version: u8,
    kind: u8,
    identity: Identity,
    body: &'a [u8],
}

fn write_value(kind: u8, identity: &Identity, place: u64, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(2 + IDENTITY_BYTES + 4 + body.len());
    bytes.extend_from_slice(&[VERSION, kind]);
    bytes.extend_from_slice(identity.bytes());
    let crc = identity.checksum(&[kind.into(), place], body);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(body);
    bytes
}

fn read_value(bytes: &[u8], place: u64) -> Result<Value<'_>, FormatError> {
    let mut reader = ByteReader(bytes);
    let version = reader.byte().ok_or(FormatError::Malformed)?;
    if !(VERSION..=NEWEST).contains(&version) {
        return Err(FormatError::Version(version));
    }
    let mut value = || {
        let (kind, identity) = (reader.byte()?, Identity::new(reader.array()?));
        let crc = reader.u32()?;
        let body = reader.0;
        let is_whole = crc == identity.checksum(&[kind.into(), place], body);
        let is_possible = version == VERSION || kind == ENTRY;
        (is_whole && is_possible).then_some(Value { version, kind, identity, body })
    };
    value().ok_or(FormatError::Malformed)
}

/// Commands under an identity. A batch takes effect once, however often and wherever it is put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Batch<'a> {
    /// The instance of the replica that made it.
    pub(crate) instance: u64,
    /// Its number among the batches of that instance, from 1.
    pub(crate) number: u64,
    pub(crate) payload: &'a [u8],
}

impl<'a> Batch<'a> {
    pub(crate) fn commands(&self) -> impl Iterator<Item = Command<'a>> + use<'a> {
        let mut reader = ByteReader(self.payload);
        std::iter::from_fn(move || take_command(&mut reader))
    }

    fn level(&self) -> FormatLevel {
        self.commands().map(|command| command.level()).max().unwrap_or_default()
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(24 + self.payload.len());
        bytes.extend_from_slice(&self.instance.to_le_bytes());
        put_varint(self.number, &mut bytes);
        put_bytes(self.payload, &mut bytes);
        bytes
    }

    pub(super) fn take(reader: &mut ByteReader<'a>) -> Option<Self> {
        let (instance, number) = (reader.u64()?, reader.varint()?);
        let payload = reader.bytes()?;
        let mut commands = ByteReader(payload);
        while !commands.is_empty() {
            take_command(&mut commands)?;
        }
        (!payload.is_empty() && number > 0).then_some(Self { instance, number, payload })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    /// The time at which it takes effect, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The batches, at least one.
    pub(crate) batches: Vec<Batch<'a>>,
}

/// Encodes an entry of batches, which are given as bytes.
pub(crate) fn write_entry<'a>(
    identity: &Identity,
    position: Position,
    time_ms: u64,
    batches: impl IntoIterator<Item = &'a [u8]>,
) -> Vec<u8> {
    let (mut body, mut level) = (Vec::new(), FormatLevel::Basic);
    put_varint(time_ms, &mut body);
    for batch in batches {
        body.extend_from_slice(batch);
        let batch = Batch::take(&mut ByteReader(batch));
        level = level.max(batch.map_or(FormatLevel::Basic, |batch| batch.level()));
    }
    let mut value = write_value(ENTRY, identity, position, &body);
    value[0] = version_of(level);
    value
}

/// Decodes the entry at a position, and returns the journal's identity, too.
///
/// # Errors
/// [`FormatError`].
pub(crate) fn read_entry(
    bytes: &[u8],
    position: Position,
) -> Result<(Identity, Entry<'_>), FormatError> {
    let value = read_value(bytes, position)?;
    let mut reader = ByteReader(value.body);
    let mut read = || {
        let time_ms = reader.varint()?;
        let mut batches = vec![Batch::take(&mut reader)?];
        while !reader.is_empty() {
            batches.push(Batch::take(&mut reader)?);
        }
        let level = || batches.iter().map(Batch::level).max().unwrap_or_default();
        let is_right = value.version == VERSION || value.version == version_of(level());
        (value.kind == ENTRY && is_right).then_some(Entry { time_ms, batches })
    };
    let read = read();
    Ok((value.identity, read.ok_or(FormatError::Malformed)?))
}

/// Encodes a run of entries, which are given as bytes.
pub(crate) fn write_run<'a>(
    identity: &Identity,
    run: u64,
    entries: impl IntoIterator<Item = &'a [u8]>,
) -> Vec<u8> {
    let mut body = Vec::new();
    entries.into_iter().for_each(|entry| put_bytes(entry, &mut body));
    write_value(RUN, identity, run, &body)
}

/// Decodes a run into the bytes of its entries, in order.
///
/// # Errors
/// [`FormatError`].
pub(crate) fn read_run(bytes: &[u8], run: u64) -> Result<Vec<&[u8]>, FormatError> {
    let value = read_value(bytes, run)?;
    let mut reader = ByteReader(value.body);
    let mut entries = Vec::new();
    while !reader.is_empty() {
        entries.push(reader.bytes().ok_or(FormatError::Malformed)?);
    }
    if value.kind == RUN { Ok(entries) } else { Err(FormatError::Malformed) }
}

/// A message between replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerMessage<'a> {
    /// The sender has created this entry.
    Tell { position: Position, entry: &'a [u8] },
    /// The receiver is to put this batch into its next entry.
    Forward(Batch<'a>),
    /// The sender lives, and has nothing else to say.
    Alive,
}

impl<'a> PeerMessage<'a> {
    pub(crate) fn to_bytes(self, identity: &Identity) -> Vec<u8> {
        let mut body = Vec::new();
        let kind = match self {
            Self::Tell { position, entry } => {
                put_varint(position, &mut body);
                body.extend_from_slice(entry);
                TELL
            }
            Self::Forward(batch) => {
                body = batch.to_bytes();
                FORWARD
            }
            Self::Alive => ALIVE,
        };
        write_value(kind, identity, 0, &body)
    }

    /// Decodes a message, and returns the journal's identity, too.
    ///
    /// # Errors
    /// [`FormatError`].
    pub(crate) fn read(bytes: &'a [u8]) -> Result<(Identity, Self), FormatError> {
        let value = read_value(bytes, 0)?;
        let mut reader = ByteReader(value.body);
        let mut read = || match value.kind {
            TELL => Some(Self::Tell { position: reader.varint()?, entry: reader.0 }),
            FORWARD => {
                let batch = Batch::take(&mut reader)?;
                reader.is_empty().then_some(Self::Forward(batch))
            }
            ALIVE => reader.is_empty().then_some(Self::Alive),
            _ => None,
        };
        let read = read();
        Ok((value.identity, read.ok_or(FormatError::Malformed)?))
    }
}

/// The kind of a message between replicas, in a word, for tools that watch the network. None if the bytes are no
/// message.
pub fn kind_of(bytes: &[u8]) -> Option<&'static str> {
    match bytes.get(..2)? {
        [VERSION, TELL] => Some("tell"),
        [VERSION, FORWARD] => Some("forward"),
        [VERSION, ALIVE] => Some("alive"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Append;
    use crate::command::bytes::put_command;

    const IDENTITY: [u8; 16] = *b"identity of test";

    fn payload() -> Vec<u8> {
        let mut payload = Vec::new();
        put_command(&Command::Append(Append::record("k", b"m")), &mut payload);
        payload
    }

    #[test]
    fn what_is_written_is_read() {
        let (identity, payload) = (Identity::new(IDENTITY), payload());
        let batch = Batch { instance: 7, number: 300, payload: &payload };
        let bytes = batch.to_bytes();
        let entry = write_entry(&identity, 5, 90, [&*bytes, &*bytes]);
        let at_5 = Entry { time_ms: 90, batches: vec![batch, batch] };
        assert_eq!(read_entry(&entry, 5), Ok((identity, at_5)));
        let run = write_run(&identity, 3, [&*entry, b"second"]);
        assert_eq!(read_run(&run, 3), Ok(vec![&*entry, b"second"]));
        for message in [
            PeerMessage::Tell { position: 5, entry: &entry },
            PeerMessage::Forward(batch),
            PeerMessage::Alive,
        ] {
            assert_eq!(PeerMessage::read(&message.to_bytes(&identity)), Ok((identity, message)));
        }
    }

    #[test]
    fn an_entry_that_older_programs_cannot_read_has_a_version_that_they_do_not_know() {
        let compact =
            Command::Compact { log: "k", id: 1, copies: "k\0copies/1", end: 1, note: b"" };
        let append = Append { transaction: Some(0), ..Append::record("k", b"m") };
        let expire = Command::Expire { group: "g", log: "k", time_ms: 1 };
        let identity = Identity::new(IDENTITY);
        let version = |commands: &[Command<'_>]| {
            let batches = commands.iter().map(|command| {
                let mut payload = Vec::new();
                put_command(command, &mut payload);
                Batch { instance: 7, number: 1, payload: &payload }.to_bytes()
            });
            let batches: Vec<_> = batches.collect();
            let entry = write_entry(&identity, 5, 90, batches.iter().map(|batch| &**batch));
            assert!(read_entry(&entry, 5).is_ok());
            entry[0]
        };
        let basic = Command::Append(Append::record("k", b"m"));
        assert_eq!(version(&[basic]), 2);
        assert_eq!(version(&[basic, compact, basic]), 3);
        assert_eq!([Command::Append(append), expire].map(|one| version(&[one, compact])), [4, 4]);
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_noticed() {
        let (identity, payload) = (Identity::new(IDENTITY), payload());
        let bytes = Batch { instance: 7, number: 3, payload: &payload }.to_bytes();
        let good = write_entry(&identity, 5, 90, [&*bytes]);
        for bit in 0..8 * good.len() {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(read_entry(&bad, 5).is_err(), "bit {bit}");
        }
        assert!((0..good.len()).all(|length| read_entry(&good[..length], 5).is_err()));
        assert_eq!(read_entry(&good, 6), Err(FormatError::Malformed), "another position");
        assert_eq!(read_entry(b"\x09", 5), Err(FormatError::Version(9)));
    }
}
