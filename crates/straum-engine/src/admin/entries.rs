//! Reads the entries of a journal, and continues after those that are corrupt or missing.

use std::io;
use std::ops::Range;

use super::storage::{Bucket, Listing, Storage, StoredEntry, to_damage};
use super::{Damage, Result, io_error};
use crate::bytes::ByteReader;
use crate::command::Command;
use crate::command::encoding::read_command;
use crate::disk::recovery::{find_entry_after, is_zero, open_segment};
use crate::disk::wal_format::{ENTRY_HEADER_BYTES, WalEntry, read_entry};
use crate::files::header::SEGMENT_HEADER_BYTES;
use crate::files::names::wal_segment_name;
use crate::files::real::{RealFileSystem, is_media_error};
use crate::files::{Directory, File, ReadFile};
use crate::identity::JournalId;
use crate::objects::location::ObjectLocation;
use crate::offset::Position;
use crate::replica::format::{CommitGroup, Entry, decode_entry};

/// The number of entries read from a bucket at once.
const WINDOW_ENTRIES: u64 = 32;

/// How often reading resumes at an entry that was absent and then found. The storage may have
/// erred, but a running broker causes the same without end.
const MAX_RESUMPTIONS: u32 = 3;
/// How far before an entry that was found beyond a gap the gap is read entry by entry.
const MAX_LOOKBACK_ENTRIES: u64 = 4_096;
/// The unit in which a file with unreadable sectors is read.
const PAGE_BYTES: usize = 4_096;

/// What reading a journal encounters, in order.
pub(super) enum JournalItem<'a> {
    /// An intact entry, and the file that holds it.
    Entry(Position, Entry<'a>, &'a str),
    Damage(Damage),
    /// The bucket has an object for this position that is not an entry of this journal.
    Unusable(Position),
    /// The journal had reached this position.
    Reached(Position),
    /// The journal may have continued, and nothing shows how far.
    OpenEnd,
}

pub(super) type Visitor<'a> = &'a mut dyn FnMut(JournalItem<'_>) -> Result<()>;

/// Returns the commands of an entry, whether or not they took effect.
pub(super) fn commands<'a>(entry: &Entry<'a>) -> impl Iterator<Item = Command<'a>> {
    entry.groups.iter().flat_map(CommitGroup::write_batches).flat_map(|batch| batch.commands)
}

/// Returns whether an entry only exists to occupy its position.
pub(super) fn is_empty(entry: &Entry<'_>) -> bool {
    commands(entry).all(|command| command == Command::NO_OP)
}

/// Visits the entries at `positions`, up to the end of the journal.
pub(super) fn read_entries(
    storage: &Storage,
    listing: &Listing,
    journal_id: JournalId,
    positions: Range<Position>,
    visit: Visitor<'_>,
) -> Result<()> {
    let files = match storage {
        Storage::Directory(files) => files,
        Storage::Bucket(bucket) => return read_bucket(&**bucket, journal_id, positions, visit),
    };
    let segments = listing.wal_segments.iter().copied().filter(|first| positions.contains(first));
    let mut segments = segments.peekable();
    let mut next = positions.start;
    let missing = |next| JournalItem::Damage(Damage::new(wal_segment_name(next), "is missing"));
    if segments.peek().is_none() && !listing.segments.is_empty() {
        visit(missing(next))?;
        return visit(JournalItem::OpenEnd);
    }
    let mut is_intact = true;
    while let Some(first) = segments.next() {
        if first != next && is_intact {
            visit(missing(next))?;
        }
        visit(JournalItem::Reached(first))?;
        let is_last = segments.peek().is_none() && positions.end == Position::MAX;
        (next, is_intact) = read_wal_segment(files, journal_id, first, is_last, visit)?;
    }
    Ok(())
}

/// Returns the position after the segment's last entry, and whether the segment is intact.
fn read_wal_segment(
    files: &RealFileSystem,
    journal_id: JournalId,
    first: Position,
    is_last: bool,
    visit: Visitor<'_>,
) -> Result<(Position, bool)> {
    let name = &wal_segment_name(first);
    let (size_bytes, mut damage) = match open_segment(files, name, first, journal_id) {
        Ok((header, _)) => (header.size_bytes as usize, None),
        Err(error) => (0, Some(to_damage(error)?)),
    };
    let bytes = match read_file(files, name) {
        Ok((bytes, None)) => bytes,
        Ok((bytes, Some(error))) => {
            damage.get_or_insert(Damage::new(name, format!("is unreadable: {error}")));
            bytes
        }
        Err(error) => {
            let error = crate::errors::ReadError::Io { file: name.clone(), error };
            damage.get_or_insert(to_damage(error)?);
            Vec::new()
        }
    };
    let corrupt = |pos| Damage::new(name, format!("is corrupt at byte {pos}"));
    if bytes.len() < size_bytes {
        // A running broker truncates a file that it has sorted and deleted.
        damage.get_or_insert_with(|| corrupt(bytes.len()));
    }
    let mut next = first;
    // The byte position after the last intact entry.
    let mut end = SEGMENT_HEADER_BYTES.min(bytes.len());
    let mut pos = end;
    loop {
        if let Some(entry) = read_entry(&bytes[pos..], &journal_id)
            && (entry.position == next || pos > end && entry.position > next)
            && are_valid_commands(entry.commands)
        {
            next = entry.position + 1;
            end = pos + entry.size_bytes;
            pos = end;
            let groups = vec![CommitGroup { instance: 0, number: next, body: entry.commands }];
            let WalEntry { time_ms, checksum, predecessor, .. } = entry;
            let decoded = Entry { time_ms, checksum, predecessor, groups };
            visit(JournalItem::Entry(entry.position, decoded, name))?;
        } else if !is_zero(&bytes[end..])
            && let Some(found) = find_entry_after(&bytes[end..], pos - end + 1, &journal_id, next)
        {
            damage.get_or_insert_with(|| corrupt(end));
            pos = end + found;
        } else {
            break;
        }
    }
    // Zeros that begin in the header may have replaced all entries.
    let has_clean_end = (size_bytes > 0 || next > first)
        && bytes.len() - end >= ENTRY_HEADER_BYTES
        && is_zero(&bytes[end..]);
    if !is_last && !is_zero(&bytes[end..]) {
        damage.get_or_insert_with(|| corrupt(end));
    }
    let Some(damage) = damage else { return Ok((next, true)) };
    visit(JournalItem::Damage(damage))?;
    if is_last && !has_clean_end {
        visit(JournalItem::OpenEnd)?;
    }
    Ok((next, false))
}

/// Reads a file and makes what was read durable. Unreadable sectors are returned as garbage,
/// together with their error.
fn read_file(files: &RealFileSystem, name: &str) -> io::Result<(Vec<u8>, Option<io::Error>)> {
    let file = files.open(name)?;
    let mut bytes = vec![0; usize::try_from(file.size_bytes()?).map_err(io::Error::other)?];
    let error = match file.read_at(0, &mut bytes) {
        Ok(()) => None,
        Err(error) if is_media_error(&error) => Some(error),
        Err(error) => return Err(error),
    };
    if error.is_some() {
        for (pos, page) in (0..).step_by(PAGE_BYTES).zip(bytes.chunks_mut(PAGE_BYTES)) {
            file.read_at(pos, page).unwrap_or_else(|_| page.fill(0xFF));
        }
    }
    // A running broker may not have fsynced the last entry yet. A read-only mount rejects this.
    file.sync().ok();
    Ok((bytes, error))
}

fn are_valid_commands(bytes: &[u8]) -> bool {
    let mut reader = ByteReader(bytes);
    while !reader.is_empty() {
        if read_command(&mut reader).is_none() {
            return false;
        }
    }
    true
}

pub(super) fn get_entry(bucket: &dyn Bucket, position: Position) -> Result<StoredEntry> {
    let entries = bucket.get_entries(position..position + 1).map_err(io_error("entry/"));
    Ok(entries?.pop().unwrap_or(StoredEntry::Absent))
}

fn read_bucket(
    bucket: &dyn Bucket,
    journal_id: JournalId,
    positions: Range<Position>,
    visit: Visitor<'_>,
) -> Result<()> {
    let mut next = positions.start;
    // The position of an entry beyond the gap that is being read.
    let mut gap_end = 0;
    let mut is_in_gap = false;
    let mut resumptions = 0..MAX_RESUMPTIONS;
    // The first corrupt position since the last intact entry.
    let mut corrupt_since = None;
    while next < positions.end {
        let window = next..positions.end.min(next + WINDOW_ENTRIES);
        next = window.end;
        let entries = bucket.get_entries(window.clone()).map_err(io_error("entry/"))?;
        for (position, entry) in window.zip(entries) {
            let key = bucket.object_key(ObjectLocation::Entry(position));
            let was_in_gap =
                std::mem::replace(&mut is_in_gap, matches!(entry, StoredEntry::Absent));
            let problem = match &entry {
                StoredEntry::Found(bytes) => match decode_entry(bytes, position) {
                    Ok((id, entry)) if id == journal_id => {
                        visit(JournalItem::Entry(position, entry, &key))?;
                        corrupt_since = None;
                        continue;
                    }
                    Ok(_) => "belongs to another cluster",
                    Err(_) => "is corrupt",
                },
                StoredEntry::Corrupt => "is corrupt",
                StoredEntry::Absent => {
                    if position >= gap_end {
                        let later =
                            bucket.find_entry_after(position).map_err(io_error("entry/"))?;
                        let Some(later) = later else { return Ok(()) };
                        if !matches!(get_entry(bucket, position)?, StoredEntry::Absent) {
                            if resumptions.next().is_none() {
                                return Ok(());
                            }
                            next = position;
                            is_in_gap = was_in_gap;
                            break;
                        }
                        gap_end = later;
                    }
                    if !was_in_gap {
                        visit(JournalItem::Damage(Damage::new(key, "is missing")))?;
                    }
                    if gap_end.saturating_sub(MAX_LOOKBACK_ENTRIES) > next {
                        next = gap_end - MAX_LOOKBACK_ENTRIES;
                        break;
                    }
                    continue;
                }
            };
            // After a lap of a ring, the same corrupt objects would be read again.
            let corrupt_entries = position - *corrupt_since.get_or_insert(position);
            if position >= gap_end
                && bucket.ring_entries().is_some_and(|lap| corrupt_entries >= lap)
            {
                return Ok(());
            }
            visit(JournalItem::Damage(Damage::new(key, problem)))?;
            visit(JournalItem::Unusable(position))?;
            visit(JournalItem::Reached(position + 1))?;
        }
    }
    Ok(())
}
