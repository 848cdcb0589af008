//! Journal file names.

use crate::offset::Position;

const WAL_SUFFIX: &str = ".wal";
const SORTED_SUFFIX: &str = ".sorted";

/// The suffix of a file whose contents are not durable yet.
pub(crate) const TEMP_SUFFIX: &str = ".new";

/// The file that holds disk space in reserve. It has no contents, and recovery ignores it.
pub(crate) const RESERVE_FILE: &str = "straum.reserve";

/// The file that lists the output of a repair or a copy, one name per line, until it is committed.
pub(crate) const UNDO_FILE: &str = "straum.undo";

/// The file suffixes of format version 1.
const LEGACY_SUFFIXES: [&str; 2] = [".segment", ".sealed"];

/// Returns the file name of the WAL segment that starts at `first_position`.
pub(crate) fn wal_segment_name(first_position: Position) -> String {
    format!("{first_position:020}{WAL_SUFFIX}")
}

/// Returns the file name of the sorted segment that starts at `first_position`.
pub(crate) fn sorted_segment_name(first_position: Position, generation: u32) -> String {
    format!("{first_position:020}-{generation:010}{SORTED_SUFFIX}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    /// A WAL segment, with its first position.
    Wal(Position),
    /// A sorted segment, with its first position and its generation.
    Sorted(Position, u32),
    /// A file whose creation was interrupted.
    Unfinished,
    /// The [`UNDO_FILE`].
    Undo,
    /// A file of format version 1.
    Legacy,
    Foreign,
}

impl FileKind {
    pub(crate) fn from_name(file: &str) -> Self {
        if let Some(finished) = file.strip_suffix(TEMP_SUFFIX) {
            return match Self::from_name(finished) {
                Self::Wal(_) | Self::Sorted(..) | Self::Undo => Self::Unfinished,
                other => other,
            };
        }
        if file == UNDO_FILE {
            return Self::Undo;
        }
        let is_legacy = LEGACY_SUFFIXES.iter().any(|suffix| {
            file.strip_suffix(suffix).is_some_and(|digits| digits.parse::<Position>().is_ok())
        });
        if is_legacy {
            return Self::Legacy;
        }
        let parse_wal = || {
            let position = file.strip_suffix(WAL_SUFFIX)?.parse().ok()?;
            (file == wal_segment_name(position)).then_some(Self::Wal(position))
        };
        let parse_sorted = || {
            let (position, generation) = file.strip_suffix(SORTED_SUFFIX)?.split_once('-')?;
            let position = position.parse().ok()?;
            let generation = generation.parse().ok()?;
            let is_canonical = file == sorted_segment_name(position, generation);
            is_canonical.then_some(Self::Sorted(position, generation))
        };
        parse_wal().or_else(parse_sorted).unwrap_or(Self::Foreign)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_kind_is_parsed_from_name() {
        assert_eq!(FileKind::from_name(&wal_segment_name(7)), FileKind::Wal(7));
        assert_eq!(FileKind::from_name(&sorted_segment_name(7, 2)), FileKind::Sorted(7, 2));
        assert_eq!(FileKind::from_name("00000000000000000007.wal.new"), FileKind::Unfinished);
        assert_eq!(
            FileKind::from_name("00000000000000000007-0000000002.sorted.new"),
            FileKind::Unfinished
        );
        for old in ["00000000000000000007.segment", "00000000000000000007.sealed.new"] {
            assert_eq!(FileKind::from_name(old), FileKind::Legacy);
        }
        for foreign in
            ["7.wal", "+0000000000000000007.wal", "x.wal", "x", "x.new", "0-0.sorted", ""]
        {
            assert_eq!(FileKind::from_name(foreign), FileKind::Foreign, "{foreign}");
        }
    }
}
