//! Repeatedly kills a process that appends to real files, and checks that recovery finds every
//! acknowledged payload. `crashes.rs` covers power loss and I/O errors on simulated files.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use straum_engine::{Engine, Offset, Options, ReadBudget, system};
use straum_test_scale::scaled_up;
use tempfile::TempDir;

/// The environment variable that passes the data directory to the child process.
const DATA_DIR_ENV: &str = "STRAUM_SIGKILL_DATA_DIR";

/// Opens the engine with segments so small that sorting runs constantly.
fn open(dir: &Path) -> Engine {
    Options::default().create(true).segment_bytes(64 * 1024).open(dir).unwrap().0
}

fn payload(offset: Offset) -> Vec<u8> {
    offset.to_le_bytes().repeat(10)
}

/// The child process that gets killed. Prints the next offset after each fsync. Does nothing unless
/// `DATA_DIR_ENV` is set.
#[test]
fn append_until_killed() {
    let Some(dir) = env::var_os(DATA_DIR_ENV) else { return };
    let mut engine = open(Path::new(&dir));
    let mut next = engine.bounds("k").map_or(0, |bounds| bounds.next_offset);
    loop {
        for offset in next..next + 100 {
            assert_eq!(engine.append("k", &payload(offset)).unwrap(), offset);
        }
        next += 100;
        engine.sync(system::now()).unwrap();
        eprintln!("{next}");
    }
}

#[test]
fn acknowledged_writes_survive_sigkill() {
    let dir = TempDir::new().unwrap();
    let mut acknowledged = 0;
    for _ in 0..scaled_up(5) {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["append_until_killed", "--nocapture"]).env(DATA_DIR_ENV, dir.path());
        let mut process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let mut read_acknowledged = || Some(lines.next()?.unwrap().parse::<Offset>().unwrap());
        let target = acknowledged + 5_000;
        while acknowledged < target {
            acknowledged = read_acknowledged().unwrap();
        }
        process.kill().unwrap();
        process.wait().unwrap();
        acknowledged = std::iter::from_fn(read_acknowledged).last().unwrap_or(acknowledged);

        let engine = open(dir.path());
        let mut offset = 0;
        while let Some(read) = engine.read("k", offset, u64::MAX, &mut ReadBudget::new(u64::MAX, 0))
        {
            for stored in &read.fetch().unwrap() {
                assert_eq!((stored.offset, stored.bytes), (offset, &*payload(offset)));
                offset += 1;
            }
        }
        assert!(offset >= acknowledged, "recovered {offset} of {acknowledged} payloads");
    }
    let names = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path());
    assert!(
        names
            .filter(|path| path.extension().is_some_and(|extension| extension == "sorted"))
            .count()
            > 2
    );
}
