//! A disk for the broker alone: a file with a file system of its own, which can lose power, be full or be slow.
//!
//! `mount -o remount,abort` makes ext4 give up its journal: nothing that has not reached the file by then ever does.
//! Synced data are there after the next mount, and all others are gone.

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::cluster::process::reaper;

/// The size of the disk. The file only takes up what was written.
const SIZE_BYTES: u64 = 1 << 30;
/// The smallest piece of room that is taken when the disk is filled.
const BLOCK_BYTES: u64 = 4096;
/// The time for which a slow disk hangs, and the time until it hangs again, in milliseconds.
const HANG_MS: std::ops::RangeInclusive<u64> = 10..=300;
/// The number of tries of what a process that is ending may prevent.
const TRIES: u32 = 100;

/// A disk that is removed when this is dropped. No process may have a file open on it then.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    /// The mount point.
    root: PathBuf,
    /// Locked during each change, so that the disk does not hang meanwhile.
    turn: Arc<Mutex<()>>,
    full: bool,
    hanging: Option<Hanging>,
}

/// A thread that makes the disk hang again and again, until this is dropped.
#[derive(Debug)]
struct Hanging {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Disk {
    /// Makes a disk in the file `disk.img` of this folder.
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        let needs = |error| {
            io::Error::other(format!(
                "power, full-disk and slow-disk need root, mkfs.ext4 and a loop device: {error}"
            ))
        };
        if !geteuid().is_root() {
            return Err(needs(io::Error::other("we are not root")));
        }
        let disk = Self {
            image: folder.join("disk.img"),
            root: folder.join("disk"),
            turn: Arc::default(),
            full: false,
            hanging: None,
        };
        fs::create_dir_all(&disk.root)?;
        File::create(&disk.image)?.set_len(SIZE_BYTES)?;
        tool("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), disk.image.as_ref()]).map_err(needs)?;
        reaper::adopt_mount(&disk.root)?;
        disk.mount().map_err(needs)?;
        fs::create_dir(disk.data())?;
        File::open(disk.data())?.sync_all()?;
        Ok(disk)
    }

    /// The broker's folder on the disk. It is only there while the disk is mounted.
    pub(crate) fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Cuts the power: what was not synced is lost. The broker must be halted, so that it does not respond to failed
    /// writes, and `kill` must end it.
    pub(crate) fn cut(&mut self, kill: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _turn = wait_for(&self.turn);
        tool("mount", &["-o".as_ref(), "remount,abort".as_ref(), self.root.as_ref()])?;
        kill()?;
        self.unmount()?;
        self.mount()?;
        self.fill_or_empty()
    }

    /// Whether the disk is full.
    pub(crate) fn is_full(&self) -> bool {
        self.full
    }

    /// Fills the disk.
    pub(crate) fn fill(&mut self) -> io::Result<()> {
        let _turn = wait_for(&self.turn);
        self.full = true;
        self.fill_or_empty()
    }

    /// Frees the room again.
    pub(crate) fn empty(&mut self) -> io::Result<()> {
        let _turn = wait_for(&self.turn);
        self.full = false;
        self.fill_or_empty()
    }

    /// Makes the disk hang for moments, again and again.
    pub(crate) fn slow_down(&mut self, mut rng: Rng) -> io::Result<()> {
        if self.hanging.is_none() {
            let (data, turn) = (self.data(), Arc::clone(&self.turn));
            hang(&data, &turn, 0)?;
            let (stop, stopped) = mpsc::channel();
            let work = move || hang_often(&data, &turn, &stopped, &mut rng);
            let thread = thread::Builder::new().spawn(work)?;
            self.hanging = Some(Hanging { stop: Some(stop), thread: Some(thread) });
        }
        Ok(())
    }

    /// Ends that.
    pub(crate) fn speed_up(&mut self) {
        self.hanging = None;
    }

    /// Restores the state after a power cut, too, which may undo it.
    fn fill_or_empty(&self) -> io::Result<()> {
        let ballast = self.root.join("ballast");
        if self.full {
            return take_room(&File::create(ballast)?);
        }
        if ballast.exists() {
            fs::remove_file(ballast)?;
            File::open(&self.root)?.sync_all()?; // ext4 only reuses room whose release was synced
        }
        Ok(())
    }

    fn mount(&self) -> io::Result<()> {
        let args = ["-o".as_ref(), "loop".as_ref(), self.image.as_ref(), self.root.as_ref()];
        patiently(|| {
            tool("mount", &args)?;
            // While a process still holds the old file system, mount returns that one, which takes no more writes.
            File::create(self.root.join("mounted")).map(drop).inspect_err(|_| {
                let _ = tool("umount", &[self.root.as_ref()]);
            })
        })
    }

    fn unmount(&self) -> io::Result<()> {
        patiently(|| tool("umount", &[self.root.as_ref()]))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.speed_up();
        if tool("umount", &[self.root.as_ref()]).is_err() {
            // The disk goes when the last process that uses it does.
            let _ = tool("umount", &["--lazy".as_ref(), self.root.as_ref()]);
        }
        let _ = fs::remove_dir(&self.root);
    }
}

impl Drop for Hanging {
    fn drop(&mut self) {
        self.stop = None;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn take_room(ballast: &File) -> io::Result<()> {
    let (mut taken, mut piece) = (0, SIZE_BYTES);
    while piece >= BLOCK_BYTES {
        match fallocate(ballast, FallocateFlags::empty(), taken, piece) {
            Ok(()) => taken += piece,
            Err(Errno::NOSPC) => piece /= 2,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn hang_often(data: &Path, turn: &Mutex<()>, stopped: &Receiver<()>, rng: &mut Rng) {
    let mut pause = || Duration::from_millis(rng.u64(HANG_MS));
    while stopped.recv_timeout(pause()) == Err(RecvTimeoutError::Timeout) {
        // The first time has shown that it works.
        let _ = hang(data, turn, pause().as_millis());
    }
}

/// Freezes the file system for a while. The path is a folder on the disk: the mount point would name another file system if
/// the disk were not mounted.
fn hang(data: &Path, turn: &Mutex<()>, millis: u128) -> io::Result<()> {
    const SCRIPT: &str = r#"fsfreeze -f "$0" && { sleep "$1"; fsfreeze -u "$0"; }"#;
    let _turn = wait_for(turn);
    let seconds = format!("0.{millis:03}");
    tool("sh", &["-c".as_ref(), SCRIPT.as_ref(), data.as_ref(), seconds.as_ref()])
}

fn wait_for(turn: &Mutex<()>) -> MutexGuard<'_, ()> {
    turn.lock().unwrap_or_else(PoisonError::into_inner)
}

fn patiently(mut attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for _ in 1..TRIES {
        if attempt().is_ok() {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(20));
    }
    attempt()
}

/// Runs a program of the system to its end. Ctrl-C does not reach it.
fn tool(program: &str, args: &[&OsStr]) -> io::Result<()> {
    let failure = |reason: &dyn Display| io::Error::other(format!("{program}: {reason}"));
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).process_group(0);
    let output = reaper::adopt(&mut command).and_then(Command::output);
    let output = output.map_err(|error| failure(&error))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failure(&String::from_utf8_lossy(&output.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Makes a disk in a folder of its own. None if the test may not mount one.
    fn disk(name: &str) -> Option<(Disk, PathBuf)> {
        if !geteuid().is_root() || !Path::new("/dev/loop-control").exists() {
            let _ = writeln!(io::stderr(), "skipped: a disk needs root and a loop device");
            return None;
        }
        let folder = std::env::temp_dir().join(format!("straum-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        Some((Disk::new(&folder).unwrap(), folder))
    }

    #[test]
    fn a_power_cut_takes_what_was_not_synced_and_nothing_else() {
        let Some((mut disk, folder)) = disk("power") else { return };
        let (synced, unsynced) = (disk.data().join("synced"), disk.data().join("unsynced"));
        for round in 1..=30 {
            let mut file = File::options().create(true).append(true).open(&synced).unwrap();
            file.write_all(b"kept").unwrap();
            file.sync_data().unwrap();
            fs::write(&unsynced, "lost").unwrap();
            drop(file);
            disk.cut(|| Ok(())).unwrap();
            assert_eq!(fs::read_to_string(&synced).unwrap(), "kept".repeat(round));
            assert_ne!(fs::read_to_string(&unsynced).unwrap_or_default(), "lost");
        }
        drop(disk);
        assert!(!folder.join("disk").exists(), "it is not mounted any more");
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_full_disk_stays_full_over_a_power_cut_and_an_empty_one_empty() {
        let Some((mut disk, folder)) = disk("full") else { return };
        let file = disk.data().join("file");
        let write =
            || fs::write(&file, "text".repeat(10_000)).and_then(|()| File::open(&file)?.sync_all());
        disk.fill().unwrap();
        assert_eq!(write().unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.cut(|| Ok(())).unwrap();
        assert_eq!(write().unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.empty().unwrap();
        disk.cut(|| Ok(())).unwrap();
        write().unwrap();
        drop(disk);
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_slow_disk_report_whatever_else_befalls_it() {
        let Some((mut disk, folder)) = disk("slow") else { return };
        let file = disk.data().join("file");
        disk.slow_down(Rng::with_seed(1)).unwrap();
        for _ in 0..5 {
            fs::write(&file, "text").unwrap();
            disk.fill().unwrap();
            disk.cut(|| Ok(())).unwrap();
            disk.empty().unwrap();
        }
        disk.speed_up();
        fs::write(&file, "text").unwrap();
        disk.slow_down(Rng::with_seed(2)).unwrap();
        drop(disk);
        fs::remove_dir_all(folder).unwrap();
    }
}
