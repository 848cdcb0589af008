//! The locations of a cluster journal's objects, and their object keys.

use super::DataObjectId;
use crate::offset::Position;

/// Data objects from this number on are **table objects**: a database keeps them in its data tables,
/// and an entry that refers to one is appended only if the object exists. Other data objects never
/// get near this number.
pub const FIRST_TABLE_OBJECT: u64 = 1 << 32;

/// The location of an object in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectLocation {
    /// The journal entry at a position.
    Entry(Position),
    /// A copy of 64 consecutive entries, starting at position 64 times this number.
    Run(u64),
    /// A data object, which holds payloads. The driver must respond to every put of one.
    Data {
        /// The instance of the replica that uploads it.
        instance: u64,
        /// Its sequence number within that instance, from 1 or from [`FIRST_TABLE_OBJECT`].
        number: u64,
    },
    /// A sorted segment. The driver must respond to every put of one.
    Segment {
        /// The position of its first entry.
        first_position: Position,
        /// Distinguishes segments that start at the same position.
        generation: u32,
    },
}

impl ObjectLocation {
    /// Returns the id of a [table object](FIRST_TABLE_OBJECT), and `None` for any other location.
    pub fn table_object(self) -> Option<DataObjectId> {
        let Self::Data { instance, number } = self else { return None };
        (number >= FIRST_TABLE_OBJECT).then_some(DataObjectId { instance, number })
    }

    /// Returns the unique object key, which starts with the kind of object and a slash. Keys of
    /// entries and of segments sort by position.
    pub fn object_key(self) -> String {
        match self {
            Self::Entry(position) => format!("entry/{position:020}"),
            Self::Run(run) => format!("run/{run:020}"),
            Self::Data { instance, number } => format!("data/{instance:016x}/{number:020}"),
            Self::Segment { first_position, generation } => {
                format!("segment/{first_position:020}-{generation:010}")
            }
        }
    }

    /// Parses an object key. Returns `None` if it is not the key of any location.
    pub fn from_object_key(object_key: &str) -> Option<Self> {
        let (kind, rest) = object_key.split_once('/')?;
        let location = match kind {
            "entry" => Self::Entry(rest.parse().ok()?),
            "run" => Self::Run(rest.parse().ok()?),
            "data" => {
                let (instance, number) = rest.split_once('/')?;
                let instance = u64::from_str_radix(instance, 16).ok()?;
                Self::Data { instance, number: number.parse().ok()? }
            }
            "segment" => {
                let (first_position, generation) = rest.split_once('-')?;
                let generation = generation.parse().ok()?;
                Self::Segment { first_position: first_position.parse().ok()?, generation }
            }
            _ => return None,
        };
        (location.object_key() == object_key).then_some(location)
    }
}
