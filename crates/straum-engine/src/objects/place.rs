//! The places of values in a store with a shared journal, and their names.

use crate::offset::Position;

/// The place of a value in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StorePlace {
    /// The entry at a position.
    Entry(Position),
    /// A copy of 64 entries, of which the first is at 64 times this number.
    Run(u64),
    /// An object with records. Every put of one must be answered.
    Data {
        /// The instance of the replica that puts it.
        instance: u64,
        /// Its number among the objects of that instance, from 1.
        number: u64,
    },
    /// A sorted segment. Every put of one must be answered.
    Segment {
        /// The position of its first entry.
        first_position: Position,
        /// The generation, which tells it from others that begin at the same position.
        generation: u32,
    },
}

impl StorePlace {
    /// The unique name of the place, with a slash between its kind and the rest. Names of entries and of segments sort
    /// by position.
    pub fn name(self) -> String {
        match self {
            Self::Entry(position) => format!("entry/{position:020}"),
            Self::Run(run) => format!("run/{run:020}"),
            Self::Data { instance, number } => format!("data/{instance:016x}/{number:020}"),
            Self::Segment { first_position, generation } => {
                format!("segment/{first_position:020}-{generation:010}")
            }
        }
    }

    /// The place of a name; none if there is no such place.
    pub fn of_name(name: &str) -> Option<Self> {
        let (kind, rest) = name.split_once('/')?;
        let place = match kind {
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
        (place.name() == name).then_some(place)
    }
}
