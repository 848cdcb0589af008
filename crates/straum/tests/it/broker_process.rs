//! Runs the `straum` binary as a child process.
//!
//! A test builds a command with [`serve_command`], and passes it to [`BrokerProcess::spawn`], or to
//! [`run_to_exit`] if the broker must refuse to start. [`BrokerProcess::start_in`] does both steps
//! for a broker that needs only some options. Every process is killed when its handle is dropped,
//! and a failing test prints the end of each broker's log.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, iter, thread};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::common::Client;

/// The path of the binary under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_straum");

/// The message that a broker logs once all its listeners accept connections.
pub(crate) const READY: &str = "broker is ready";

/// How long to wait for a log line, on a heavily loaded machine.
const LOG_DEADLINE: Duration = Duration::from_mins(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns a command that does not inherit the developer's settings, such as a real bucket or
/// cluster.
pub(crate) fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"STRAUM_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the command `straum`, without arguments.
pub(crate) fn straum_command() -> Command {
    isolated_command(BINARY)
}

/// Returns the command `straum serve`, without options.
pub(crate) fn serve_command() -> Command {
    let mut command = straum_command();
    command.arg("serve");
    command
}

/// Returns a free port that no other test gets. Binding port 0 could give two tests the same port.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(7_000); // Below the ports of the checker's brokers.
    let mut ports = iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed));
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap()
}

/// How a broker has ended.
#[derive(Debug)]
pub(crate) struct Exit {
    /// The exit code, or `None` if a signal has killed the broker.
    pub(crate) code: Option<i32>,
    pub(crate) log: String,
}

/// Runs a broker that exits by itself, and returns its whole log.
pub(crate) fn run_to_exit(command: &mut Command) -> Exit {
    let mut broker = BrokerProcess::spawn(command, 0);
    Exit { code: broker.child.wait_for_exit(), log: broker.log() }
}

/// Prints the end of a log if the test is failing.
pub(crate) fn print_log_on_failure(path: &Path) {
    const LINES: usize = 25;
    if thread::panicking() {
        let log = fs::read_to_string(path).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let last_lines = &lines[lines.len().saturating_sub(LINES)..];
        println!("--- {}\n{}", path.display(), last_lines.join("\n"));
    }
}

/// Any child process, which is killed on drop.
pub(crate) struct ChildProcess(Child);

impl ChildProcess {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Reads one line, and nothing beyond it, from a piped stdout.
    pub(crate) fn read_line(&mut self) -> String {
        let mut line = String::new();
        BufReader::with_capacity(1, self.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        line
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self), signal).unwrap();
    }

    /// Returns the exit code, or `None` if a signal has killed the process.
    pub(crate) fn wait_for_exit(&mut self) -> Option<i32> {
        self.wait().unwrap().code()
    }

    /// Sends SIGTERM, unless the process has already exited, and returns the exit code.
    pub(crate) fn terminate(&mut self) -> Option<i32> {
        if self.try_wait().unwrap().is_none() {
            kill_process(Pid::from_child(self), Signal::TERM).ok(); // It may be exiting just now.
        }
        self.wait_for_exit()
    }
}

impl Deref for ChildProcess {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for ChildProcess {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill().ok();
        self.wait().ok();
    }
}

/// A running `straum serve`, which is killed on drop.
pub(crate) struct BrokerProcess {
    pub(crate) child: ChildProcess,
    /// The port on which [`Self::client`] connects.
    pub(crate) port: u16,
    /// The broker's stderr. Unlike a pipe, a file never fills up while the test does not read it.
    log: NamedTempFile,
}

impl BrokerProcess {
    /// Spawns a broker, and does not wait for it. `port` is a port on which the command listens, or
    /// 0 if the test never connects.
    pub(crate) fn spawn(command: &mut Command, port: u16) -> Self {
        let log = NamedTempFile::new().unwrap();
        command.stdout(Stdio::null()).stderr(log.reopen().unwrap());
        Self { child: ChildProcess::spawn(command), port, log }
    }

    /// Starts a broker that logs JSON, waits until it is ready, and takes its port from the log. If
    /// the broker exits first, returns its exit code and the last line of its log.
    pub(crate) fn try_start(command: &mut Command) -> Result<Self, Exit> {
        command.env("STRAUM_SERVER_LOG_FORMAT", "json").env("STRAUM_SERVER_MONITOR", "127.0.0.1:0");
        let mut broker = Self::spawn(command, 0);
        let is_ready = broker.logs_before_exit(READY);
        let log = broker.startup_log();
        if !is_ready {
            let last_line = log.lines.last().map(Value::to_string).unwrap_or_default();
            return Err(Exit { code: broker.child.wait_for_exit(), log: last_line });
        }
        let address = log.field("listening for Kafka clients", "address");
        broker.port = address.rsplit_once(':').unwrap().1.parse().unwrap();
        Ok(broker)
    }

    /// Calls [`Self::try_start`] for a broker on an ephemeral port, with `dir` as its working
    /// directory.
    pub(crate) fn try_start_in(dir: &Path, options: &[&str]) -> Result<Self, Exit> {
        Self::try_start(serve_command().current_dir(dir).arg("--listen=localhost:0").args(options))
    }

    /// Like [`Self::try_start_in`], for a broker that must start.
    pub(crate) fn start_in(dir: &Path, options: &[&str]) -> Self {
        Self::try_start_in(dir, options).unwrap()
    }

    /// Waits until the broker accepts connections, and connects without TLS.
    pub(crate) async fn client(&mut self) -> Client {
        loop {
            if let Ok(stream) = tokio::net::TcpStream::connect(("127.0.0.1", self.port)).await {
                return Client::from_stream(stream);
            }
            assert_eq!(self.child.try_wait().unwrap(), None, "the broker has exited");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns what the broker has logged so far.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log.path()).unwrap()).into_owned()
    }

    /// Returns what a broker from [`Self::try_start`] has logged before it was ready.
    pub(crate) fn startup_log(&self) -> StartupLog {
        let log = self.log();
        let lines = log.lines().take_while(|line| !line.contains(READY));
        let fields = |line| serde_json::from_str::<Value>(line).unwrap()["fields"].take();
        StartupLog { lines: lines.map(fields).collect() }
    }

    /// Blocks until the log contains `text`.
    #[track_caller]
    pub(crate) fn wait_for_log(&mut self, text: &str) {
        assert!(self.logs_before_exit(text), "the broker has exited without logging {text:?}");
    }

    /// Blocks until the log contains `text` or the broker exits. Returns whether it has the text.
    fn logs_before_exit(&mut self, text: &str) -> bool {
        let deadline = Instant::now() + LOG_DEADLINE;
        loop {
            // This comes first, so that the log is complete if the broker has exited.
            let has_exited = self.child.try_wait().unwrap().is_some();
            let has_text = self.log().contains(text);
            if has_text || has_exited {
                return has_text;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {text:?} in the log");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the host and port of the console and the metrics. The broker must be ready.
    pub(crate) fn console_address(&self) -> String {
        let log = self.log();
        let line = log.lines().find(|line| line.contains("serving the console")).unwrap();
        let (_, after_scheme) = line.split_once("http://").unwrap();
        let (address, _) = after_scheme.split_once('/').unwrap();
        address.to_owned()
    }

    /// Sends an HTTP/1.0 request to the console's port. Returns the response with its headers.
    pub(crate) fn http(&self, request: &str) -> Vec<u8> {
        let mut stream = TcpStream::connect(self.console_address()).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        response
    }

    /// Gets a page from the console's port. Returns the response with its headers.
    pub(crate) fn http_get(&self, path: &str) -> String {
        String::from_utf8(self.http(&format!("GET {path} HTTP/1.0\r\n\r\n"))).unwrap()
    }

    /// Sends SIGKILL, and waits until the process is gone. The log remains readable.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait_for_exit();
    }

    /// Sends SIGTERM to a broker that was ready, and returns what it has logged since it was ready.
    pub(crate) fn stop(mut self) -> Exit {
        let code = self.child.terminate();
        let log = self.log();
        let later_lines =
            log.split_inclusive('\n').skip_while(|line| !line.contains(READY)).skip(1);
        Exit { code, log: later_lines.collect() }
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        print_log_on_failure(self.log.path());
    }
}

/// The start of a log in JSON format.
pub(crate) struct StartupLog {
    /// The fields of each line.
    pub(crate) lines: Vec<Value>,
}

impl StartupLog {
    /// Returns the first line whose message starts with `message`. There must be such a line.
    #[track_caller]
    pub(crate) fn line(&self, message: &str) -> &Value {
        let has_message = |line: &&Value| line["message"].as_str().unwrap().starts_with(message);
        let Some(line) = self.lines.iter().find(has_message) else {
            panic!("no {message:?} in {:#?}", self.lines)
        };
        line
    }

    /// Returns a text field of that [line](Self::line).
    #[track_caller]
    pub(crate) fn field(&self, message: &str, name: &str) -> &str {
        self.line(message)[name].as_str().unwrap()
    }
}
