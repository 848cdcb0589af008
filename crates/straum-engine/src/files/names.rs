//! The names of a journal's files.

use crate::offset::Position;

const SEGMENT_SUFFIX: &str = ".wal";
const SORTED_SUFFIX: &str = ".sorted";

/// The suffix of a file's name until all of its contents are durable.
pub(crate) const NEW_SUFFIX: &str = ".new";

/// The suffixes of version 1.
const OLD_SUFFIXES: [&str; 2] = [".segment", ".sealed"];

/// The name of the write-ahead log's segment whose first entry is at a position.
pub(crate) fn segment_name(first_position: Position) -> String {
    format!("{first_position:020}{SEGMENT_SUFFIX}")
}

/// The name of a sorted segment whose first entry is at a position.
pub(crate) fn sorted_name(first_position: Position, generation: u32) -> String {
    format!("{first_position:020}-{generation:010}{SORTED_SUFFIX}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment(Position),
    Sorted(Position, u32),
    /// A file whose creation was interrupted.
    Unfinished,
    /// A file of version 1.
    Old,
    Foreign,
}

impl FileKind {
    pub(crate) fn of(file: &str) -> Self {
        if let Some(finished) = file.strip_suffix(NEW_SUFFIX) {
            return match Self::of(finished) {
                Self::Segment(_) | Self::Sorted(..) => Self::Unfinished,
                other => other,
            };
        }
        let is_old = OLD_SUFFIXES.iter().any(|suffix| {
            file.strip_suffix(suffix).is_some_and(|digits| digits.parse::<Position>().is_ok())
        });
        if is_old {
            return Self::Old;
        }
        let segment = || {
            let position = file.strip_suffix(SEGMENT_SUFFIX)?.parse().ok()?;
            (file == segment_name(position)).then_some(Self::Segment(position))
        };
        let sorted = || {
            let (position, generation) = file.strip_suffix(SORTED_SUFFIX)?.split_once('-')?;
            let (position, generation) = (position.parse().ok()?, generation.parse().ok()?);
            let is_its_name = file == sorted_name(position, generation);
            is_its_name.then_some(Self::Sorted(position, generation))
        };
        segment().or_else(sorted).unwrap_or(Self::Foreign)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_says_what_a_file_is() {
        assert_eq!(FileKind::of(&segment_name(7)), FileKind::Segment(7));
        assert_eq!(FileKind::of(&sorted_name(7, 2)), FileKind::Sorted(7, 2));
        assert_eq!(FileKind::of("00000000000000000007.wal.new"), FileKind::Unfinished);
        assert_eq!(
            FileKind::of("00000000000000000007-0000000002.sorted.new"),
            FileKind::Unfinished
        );
        for old in ["00000000000000000007.segment", "00000000000000000007.sealed.new"] {
            assert_eq!(FileKind::of(old), FileKind::Old);
        }
        for foreign in
            ["7.wal", "+0000000000000000007.wal", "x.wal", "x", "x.new", "0-0.sorted", ""]
        {
            assert_eq!(FileKind::of(foreign), FileKind::Foreign, "{foreign}");
        }
    }
}
