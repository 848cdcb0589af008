//! The checker must clean up the processes and mounts that it created, however it is terminated.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, geteuid, kill_process};

/// A fake broker that never responds. It starts one child inside its process group and one outside,
/// then stops itself. Tests identify these processes by their working directory.
const BROKER_SCRIPT: &str = r#"
mkdir "$1/own" "$1/left" && cd "$1/own" || exit
sleep 600 &
(cd "$1/left" && exec setsid sleep 600) &
sleep 0.2; touch "$1/ready"; kill -STOP $$"#;

/// How long to wait for a condition before the test fails.
const TIMEOUT: Duration = Duration::from_mins(1);

fn wait_until(failure_message: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "{failure_message}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// A running checker process, which is killed on drop.
struct CheckerProcess(Child);

impl CheckerProcess {
    fn send_signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for CheckerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill(); // It is still running only if the test failed.
    }
}

/// Starts a checker and waits until its broker has started.
fn start_checker(name: &str, options: &[&str]) -> (CheckerProcess, PathBuf) {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::remove_dir_all(&dir).ok();
    fs::create_dir_all(&dir).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_straum-check"));
    command.args(["kafka", "--bin", "/bin/sh", "--out"]).arg(&dir).args(options);
    command.args(["--", "-c", BROKER_SCRIPT, "{port}", "{dir}"]);
    let checker =
        CheckerProcess(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let data = dir.join(if options.contains(&"power") { "disk/data" } else { "data" });
    wait_until("the broker has not started", || data.join("ready").exists());
    wait_until("the broker does not have three processes", || processes_in(&dir).len() == 3);
    (checker, dir)
}

/// Returns the processes whose working directory is inside `dir`.
fn processes_in(dir: &Path) -> Vec<PathBuf> {
    let processes = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    let has_cwd_in_dir = |process: &PathBuf| {
        fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir))
    };
    processes.filter(has_cwd_in_dir).collect()
}

#[test]
fn no_process_is_leaked_after_any_fatal_signal() {
    // Not SIGQUIT, which a shell's background job ignores.
    for signal in [Signal::HUP, Signal::INT, Signal::TERM, Signal::ABORT, Signal::KILL] {
        let (mut checker, dir) = start_checker(&format!("signal-{}", signal.as_raw()), &[]);
        checker.send_signal(signal);
        checker.0.wait().unwrap();
        wait_until("a process was leaked", || processes_in(&dir).is_empty());
    }
}

#[test]
fn first_signal_stops_gracefully_and_prints_hint() {
    let (mut checker, dir) = start_checker("signal-graceful", &[]);
    checker.send_signal(Signal::INT);
    let mut stderr_lines =
        BufReader::new(checker.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr_lines.any(|line| line.contains("signal again to exit immediately")));
    assert!(checker.0.wait().unwrap().code().is_some(), "the checker must exit normally");
    wait_until("a process was leaked", || processes_in(&dir).is_empty());
}

#[test]
fn second_signal_terminates_immediately() {
    let (mut checker, dir) = start_checker("signal-twice", &[]);
    // Both signals arrive before the checker can handle the first.
    for signal in [Signal::STOP, Signal::INT, Signal::TERM, Signal::CONT] {
        checker.send_signal(signal);
    }
    assert!(checker.0.wait().unwrap().signal().is_some(), "the checker must die from the signal");
    wait_until("a process was leaked", || processes_in(&dir).is_empty());
}

#[test]
fn disk_is_unmounted_when_checker_is_killed() {
    if !geteuid().is_root() || !Path::new("/dev/loop-control").exists() {
        let _ = writeln!(io::stderr(), "skipped: mounting a disk requires root and a loop device");
        return;
    }
    let (mut checker, dir) = start_checker("signal-disk", &["--nemesis", "power"]);
    checker.send_signal(Signal::KILL);
    checker.0.wait().unwrap();
    wait_until("the disk is still mounted", || !dir.join("disk").exists());
    assert!(processes_in(&dir).is_empty());
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(dir.to_str().unwrap()), "{mounts}");
}
