//! Finds the last record of each key in bounded memory. Entries of 24 bytes per record are split
//! into parts by key hash, and spill to a temporary file. At the end, each part in turn is loaded
//! into a map. A key that repeats soon is spilled only once.

use std::collections::HashMap;
use std::fs::File;
use std::hash::Hasher;
use std::io;
use std::mem;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{Advice, fadvise};
use siphasher::sip128::{Hasher128, SipHasher24};
use straum_engine::files::real::free_slowly;
use uuid::Uuid;

/// The number of parts. With a billion records, each has two million.
const PARTS: usize = 512;

/// The number of records that a part buffers before it spills: 8 MiB for all parts together.
const BLOCK_RECORDS: usize = 682;

const RECORD_BYTES: usize = size_of::<Seen>();

/// The size of a block in the file, in bytes: whole pages.
const BLOCK_BYTES: usize = (BLOCK_RECORDS * RECORD_BYTES).next_multiple_of(4096);

/// The number of blocks after which writeback is started: 64 KiB. A producer's fsync then waits 1
/// ms at most. Otherwise the kernel flushes hundreds of MiB at once after 30 s, and the fsync waits
/// more than 500 ms.
const WRITE_BLOCKS: u32 = 4;

/// A record's key hash, and its number with a low bit that marks it for unconditional deletion.
type Seen = ([u64; 2], u64);

#[derive(Clone, Debug, Default)]
struct Part {
    recent: Vec<Seen>,
    /// The positions of its blocks in the file, in order.
    written: Vec<u32>,
}

/// Record keys, by hash. The hash is keyed with a secret, so nobody can craft a collision.
#[derive(Debug)]
pub struct Keys {
    secret: [u8; 16],
    folder: PathBuf,
    file: Option<File>,
    blocks: u32,
    parts: Vec<Part>,
}

impl Keys {
    /// An empty set. It spills to an unnamed file in `folder`, which disappears with the process.
    pub fn new(folder: PathBuf) -> Self {
        let secret = Uuid::new_v4().into_bytes();
        Self { secret, folder, file: None, blocks: 0, parts: vec![Part::default(); PARTS] }
    }

    /// Adds a record. Numbers must increase. The last record of a key is retained unless `goes` is
    /// set.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn add(&mut self, key: &[u8], number: u64, goes: bool) -> io::Result<()> {
        let mut hasher = SipHasher24::new_with_key(&self.secret);
        hasher.write(key);
        let hash = hasher.finish128();
        let part = usize::try_from(hash.h1 % PARTS as u64).unwrap_or_default();
        let recent = &mut self.parts[part].recent;
        recent.push(([hash.h1, hash.h2], number << 1 | u64::from(goes)));
        if recent.len() < BLOCK_RECORDS {
            return Ok(());
        }
        let last: HashMap<_, _> = recent.drain(..).collect();
        recent.extend(last);
        if recent.len() <= BLOCK_RECORDS / 2 { Ok(()) } else { self.write(part) }
    }

    /// Spills the buffered records of a part to the file.
    fn write(&mut self, part: usize) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.folder)?),
        };
        let part = &mut self.parts[part];
        let mut bytes = Vec::with_capacity(BLOCK_BYTES);
        // Blocks have a fixed size. Padding with duplicates is harmless.
        for ([first, second], number) in part.recent.iter().cycle().take(BLOCK_RECORDS) {
            for number in [first, second, number] {
                bytes.extend(number.to_le_bytes());
            }
        }
        bytes.resize(BLOCK_BYTES, 0);
        file.write_all_at(&bytes, u64::from(self.blocks) * BLOCK_BYTES as u64)?;
        part.written.push(self.blocks);
        part.recent.clear();
        self.blocks = self.blocks.checked_add(1).ok_or(io::ErrorKind::FileTooLarge)?;
        if self.blocks.is_multiple_of(WRITE_BLOCKS) {
            let length = u64::from(WRITE_BLOCKS) * BLOCK_BYTES as u64;
            let start = u64::from(self.blocks) * BLOCK_BYTES as u64 - length;
            // This starts writeback without waiting for it.
            fadvise(file, start, NonZeroU64::new(length), Advice::DontNeed)?;
        }
        Ok(())
    }

    /// Passes the number of each key's last record to `stays`, in any order.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn find_last(mut self, mut stays: impl FnMut(u64)) -> io::Result<()> {
        let (mut last, mut block) = (HashMap::new(), vec![0; BLOCK_BYTES]);
        for Part { recent, written } in mem::take(&mut self.parts) {
            for place in written {
                let Some(file) = &self.file else { break };
                file.read_exact_at(&mut block, u64::from(place) * BLOCK_BYTES as u64)?;
                last.extend(block.chunks_exact(RECORD_BYTES).take(BLOCK_RECORDS).map(read));
            }
            last.extend(recent);
            let numbers = last.drain().map(|(_, number)| number);
            numbers.filter(|number| number & 1 == 0).for_each(|number| stays(number >> 1));
        }
        Ok(())
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            free_slowly(file).ok();
        }
    }
}

fn read(bytes: &[u8]) -> Seen {
    let number = |index: usize| {
        let bytes = bytes.get(8 * index..).and_then(|bytes| bytes.first_chunk());
        u64::from_le_bytes(bytes.copied().unwrap_or_default())
    };
    ([number(0), number(1)], number(2))
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;

    /// Adds 400,000 records with this many keys. Returns the number of blocks that were written.
    fn blocks(count: u64) -> u32 {
        let (mut keys, mut stay) = (Keys::new(env::temp_dir()), Vec::new());
        for number in 0..400_000 {
            keys.add(&(number % count).to_le_bytes(), number, number % 2 == 0).unwrap();
        }
        let blocks = keys.blocks;
        keys.find_last(|number| stay.push(number)).unwrap();
        stay.sort_unstable();
        assert!(stay.into_iter().eq((400_000 - count..400_000).filter(|it| it % 2 == 1)));
        blocks
    }

    #[test]
    fn the_temporary_file_grows_with_the_number_of_keys_and_not_with_that_of_their_records() {
        assert_eq!(blocks(10_000), 0);
        assert!(blocks(400_000) > 0);
    }
}
