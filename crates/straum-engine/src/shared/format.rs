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
//! batch     = instance (8) number write-batch+, behind their length
//! ```
//!
//! Numbers are varints but for the instance. The crc is of the identity, the kind, the place (the position of an entry
//! or the number of a run; 0 for messages) in 8 bytes each, and the body. `docs/format.md` draws it.

use std::fmt;

use crate::bytes::{ByteReader, put_bytes, put_varint};
use crate::command::write_batch::DecodedBatch;
use crate::files::header::{UnsupportedVersion, VERSION};
use crate::identity::{IDENTITY_BYTES, Identity};
use crate::offset::Position;

const ENTRY: u8 = 1;
const RUN: u8 = 2;
const TELL: u8 = 4;
const FORWARD: u8 = 5;
const ALIVE: u8 = 6;

/// Bytes are not of this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FormatError {
    /// They have a format version that this build does not read.
    Version(u8),
    /// They are of another journal.
    OtherJournal,
    /// Their form or their checksum is wrong.
    Malformed,
}

impl fmt::Display for FormatError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(version) => write!(f, "it {}", UnsupportedVersion((*version).into())),
            Self::OtherJournal => f.write_str("it is of another journal"),
            Self::Malformed => f.write_str("it is malformed"),
        }
    }
}

impl std::error::Error for FormatError {}

/// A value whose checksum is right.
struct Value<'a> {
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

/// Checks the format version of an entry or a peer message, given at least its first byte. A driver can call this on
/// any stored entry before it writes to the store.
///
/// # Errors
/// [`FormatError::Version`], or [`FormatError::Malformed`] if `bytes` is empty.
pub fn check_version(bytes: &[u8]) -> Result<(), FormatError> {
    match bytes.first() {
        Some(&VERSION) => Ok(()),
        Some(&version) => Err(FormatError::Version(version)),
        None => Err(FormatError::Malformed),
    }
}

fn read_value(bytes: &[u8], place: u64) -> Result<Value<'_>, FormatError> {
    check_version(bytes)?;
    let mut reader = ByteReader(&bytes[1..]);
    let mut value = || {
        let (kind, identity) = (reader.byte()?, Identity::new(reader.array()?));
        let crc = reader.u32()?;
        let body = reader.0;
        let is_whole = crc == identity.checksum(&[kind.into(), place], body);
        is_whole.then_some(Value { kind, identity, body })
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
    pub(crate) fn write_batches(&self) -> impl Iterator<Item = DecodedBatch<'a>> + use<'a> {
        DecodedBatch::all(self.payload)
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
        let mut writes = ByteReader(payload);
        while !writes.is_empty() {
            DecodedBatch::take(&mut writes)?;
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
    let mut body = Vec::new();
    put_varint(time_ms, &mut body);
    batches.into_iter().for_each(|batch| body.extend_from_slice(batch));
    write_value(ENTRY, identity, position, &body)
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
        (value.kind == ENTRY).then_some(Entry { time_ms, batches })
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
    use crate::command::bytes::put_command;
    use crate::command::{Append, Command};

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
