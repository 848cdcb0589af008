//! A process that appends to real files is killed again and again: each start finds all records that were acknowledged.
//! `crashes.rs` has power cuts and errors, on simulated files.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use straum_engine::{Budget, Engine, Offset, Options, system};
use tempfile::TempDir;

/// Names the folder for the process that is killed.
const FOLDER: &str = "STRAUM_KILLED_FOLDER";

/// Segments so small that they are sorted all the time.
fn open(folder: &Path) -> Engine {
    Options::default().create(true).segment_bytes(64 * 1024).open(folder).unwrap().0
}

fn record(offset: Offset) -> Vec<u8> {
    offset.to_le_bytes().repeat(10)
}

/// The process that is killed; without a folder it does nothing. Prints the next offset after each sync.
#[test]
fn append_until_killed() {
    let Some(folder) = env::var_os(FOLDER) else { return };
    let mut engine = open(Path::new(&folder));
    let mut next = engine.bounds("k").map_or(0, |bounds| bounds.next_offset);
    loop {
        for offset in next..next + 100 {
            assert_eq!(engine.append("k", &record(offset)).unwrap(), offset);
        }
        next += 100;
        engine.sync(system::now()).unwrap();
        eprintln!("{next}");
    }
}

#[test]
fn what_was_acknowledged_is_there_after_each_kill() {
    let folder = TempDir::new().unwrap();
    let mut acknowledged = 0;
    for _ in 0..5 {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["append_until_killed", "--nocapture"]).env(FOLDER, folder.path());
        let mut process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let mut next = || Some(lines.next()?.unwrap().parse::<Offset>().unwrap());
        let wanted = acknowledged + 5_000;
        while acknowledged < wanted {
            acknowledged = next().unwrap();
        }
        process.kill().unwrap();
        process.wait().unwrap();
        acknowledged = std::iter::from_fn(next).last().unwrap_or(acknowledged);

        let engine = open(folder.path());
        let mut read = 0;
        while let Some(found) = engine.read("k", read, u64::MAX, &mut Budget::new(u64::MAX, 0)) {
            for found in &found.fetch().unwrap() {
                assert_eq!((found.offset, found.bytes), (read, &*record(read)));
                read += 1;
            }
        }
        assert!(read >= acknowledged, "{read} of {acknowledged} records are there");
    }
    let names = folder.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
    assert!(names.filter(|path| path.extension().is_some_and(|end| end == "sorted")).count() > 2);
}
