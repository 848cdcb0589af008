//! The names in a simulated folder: the present ones, and those that a crash would leave.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};

use super::content::Content;
use super::lock;
use crate::random::Random;

/// A file, which exists as long as it has a name or a handle.
pub(super) type SharedContent = Arc<Mutex<Content>>;

type Folder = BTreeMap<String, SharedContent>;

#[derive(Debug)]
enum NameChange {
    Create { name: String, content: SharedContent },
    Rename { from: String, to: String, content: SharedContent },
    Remove { name: String },
}

impl NameChange {
    /// Makes the change, also if the changes before it were lost. A file never has two names.
    fn apply(&self, folder: &mut Folder) {
        match self {
            Self::Create { name, content } => {
                folder.insert(name.clone(), Arc::clone(content));
            }
            Self::Rename { from, to, content } => {
                folder.remove(from);
                folder.retain(|_, other| !Arc::ptr_eq(other, content));
                folder.insert(to.clone(), Arc::clone(content));
            }
            Self::Remove { name } => {
                folder.remove(name);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Names {
    volatile: Folder,
    /// The names as of the last sync.
    durable: Folder,
    /// The changes since the last sync, in order.
    unsynced: Vec<NameChange>,
    /// Whether there was a change that no sync will make durable.
    pub(super) has_forgotten: bool,
}

impl Names {
    pub(super) fn list(&self) -> Vec<String> {
        self.volatile.keys().cloned().collect()
    }

    pub(super) fn find(&self, name: &str) -> io::Result<SharedContent> {
        self.volatile.get(name).cloned().ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// The room that all files take, in bytes.
    pub(super) fn used_bytes(&self) -> u64 {
        self.volatile.values().map(|content| lock(content).size() as u64).sum()
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.volatile);
        self.unsynced.push(change);
    }

    pub(super) fn create(&mut self, name: &str, size: usize) -> SharedContent {
        let content = Arc::new(Mutex::new(Content::new(size)));
        self.change(NameChange::Create { name: name.to_owned(), content: Arc::clone(&content) });
        content
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let content = self.find(from)?;
        if from != to {
            self.change(NameChange::Rename { from: from.to_owned(), to: to.to_owned(), content });
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        self.find(name)?;
        self.change(NameChange::Remove { name: name.to_owned() });
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Fails a sync: the disk has nothing new, and some changes are not tried again.
    pub(super) fn fail_sync(&mut self, random: &mut Random) {
        let changes = self.unsynced.len();
        self.unsynced.retain(|_| random.coin());
        self.has_forgotten |= self.unsynced.len() < changes;
    }

    /// Crashes: either the first few of the unsynced changes are left, as on a file system with a journal, or any of
    /// them. Then each file crashes, too.
    pub(super) fn crash(&mut self, random: &mut Random) {
        if random.coin() {
            self.unsynced.truncate(random.up_to(self.unsynced.len()));
        } else {
            self.unsynced.retain(|_| random.coin());
        }
        self.sync();
        for content in self.durable.values() {
            lock(content).crash(random);
        }
        self.volatile.clone_from(&self.durable);
        self.has_forgotten = false;
    }
}
