//! The entries of a simulated directory: the current ones, and those that would survive a crash.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};

use super::content::FileContent;
use super::lock;
use crate::random::SplitMix64;

/// A file's contents, which live as long as the file has a name or an open handle.
pub(super) type SharedContent = Arc<Mutex<FileContent>>;

type DirEntries = BTreeMap<String, SharedContent>;

#[derive(Debug)]
enum DirChange {
    Create { name: String, content: SharedContent },
    Rename { from: String, to: String, content: SharedContent },
    Remove { name: String },
}

impl DirChange {
    /// Applies the change, even if earlier changes were lost. A file never ends up with two names.
    fn apply(&self, entries: &mut DirEntries) {
        match self {
            Self::Create { name, content } => {
                entries.insert(name.clone(), Arc::clone(content));
            }
            Self::Rename { from, to, content } => {
                entries.remove(from);
                entries.retain(|_, other| !Arc::ptr_eq(other, content));
                entries.insert(to.clone(), Arc::clone(content));
            }
            Self::Remove { name } => {
                entries.remove(name);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct SimulatedDirectory {
    volatile: DirEntries,
    /// The entries as of the last fsync.
    durable: DirEntries,
    /// The changes since the last fsync, in order.
    unsynced: Vec<DirChange>,
    /// Whether a change was dropped, so that no fsync will ever make it durable.
    pub(super) has_lost_changes: bool,
}

impl SimulatedDirectory {
    pub(super) fn list(&self) -> Vec<String> {
        self.volatile.keys().cloned().collect()
    }

    pub(super) fn find(&self, name: &str) -> io::Result<SharedContent> {
        self.volatile.get(name).cloned().ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Returns the total size of all files.
    pub(super) fn used_bytes(&self) -> u64 {
        self.volatile.values().map(|content| lock(content).size() as u64).sum()
    }

    fn apply_change(&mut self, change: DirChange) {
        change.apply(&mut self.volatile);
        self.unsynced.push(change);
    }

    pub(super) fn create(&mut self, name: &str, size: usize) -> SharedContent {
        let content = Arc::new(Mutex::new(FileContent::new(size)));
        self.apply_change(DirChange::Create {
            name: name.to_owned(),
            content: Arc::clone(&content),
        });
        content
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let content = self.find(from)?;
        if from != to {
            self.apply_change(DirChange::Rename {
                from: from.to_owned(),
                to: to.to_owned(),
                content,
            });
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        self.find(name)?;
        self.apply_change(DirChange::Remove { name: name.to_owned() });
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Simulates a failed fsync: nothing reaches the disk, and some changes are never retried.
    pub(super) fn fail_sync(&mut self, rng: &mut SplitMix64) {
        let changes = self.unsynced.len();
        self.unsynced.retain(|_| rng.coin_flip());
        self.has_lost_changes |= self.unsynced.len() < changes;
    }

    /// Simulates a crash. The surviving unsynced changes are either a prefix, as on a journaling
    /// file system, or a random subset. Then crashes each file.
    pub(super) fn crash(&mut self, rng: &mut SplitMix64) {
        if rng.coin_flip() {
            self.unsynced.truncate(rng.up_to(self.unsynced.len()));
        } else {
            self.unsynced.retain(|_| rng.coin_flip());
        }
        self.sync();
        for content in self.durable.values() {
            lock(content).crash(rng);
        }
        self.volatile.clone_from(&self.durable);
        self.has_lost_changes = false;
    }
}
