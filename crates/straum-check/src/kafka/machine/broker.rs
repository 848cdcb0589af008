//! Starts and signals a broker process.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::cluster::process::group::ProcessGroup;

/// How long a broker has to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether the broker has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The ports that brokers listen on. They are below the ephemeral range, because a client
/// reconnecting to a dead broker could otherwise be assigned that broker's port.
const PORTS: std::ops::Range<u16> = 10_000..32_768;
/// The number of random ports to try.
const MAX_PORT_ATTEMPTS: u32 = 100;
/// Kafka's default port.
const DEFAULT_PORT: u16 = 9092;
/// The number of log lines to show.
const TAIL_LINES: usize = 20;
/// The number of bytes to read from the end of the log to find those lines.
const TAIL_BYTES: u64 = 20_000;

/// A broker process, running or down. Dropping it kills the broker and its descendants.
#[derive(Debug)]
pub(super) struct BrokerProcess {
    program: PathBuf,
    args: Vec<String>,
    address: SocketAddr,
    /// Keeps other runs of the checker from choosing the port while the broker is down.
    _port_claim: Option<UdpSocket>,
    log: PathBuf,
    process: Option<ProcessGroup>,
    /// The exit status, if the broker exited unexpectedly.
    exit_status: Option<String>,
}

impl BrokerProcess {
    /// Configures a broker without starting it. In `args`, `{dir}` expands to `data_dir`, and
    /// `{port}` to a port that is stable across restarts. Without `{port}`, the broker must listen
    /// on 9092. Its output is appended to the file `log`.
    pub(super) fn new(
        program: PathBuf,
        args: &[String],
        data_dir: &Path,
        log: PathBuf,
    ) -> io::Result<Self> {
        let data_dir = data_dir
            .to_str()
            .ok_or_else(|| io::Error::other("data directory path is not valid UTF-8"))?;
        let has_port_placeholder = args.iter().any(|arg| arg.contains("{port}"));
        let claim = has_port_placeholder.then(claim_free_port).transpose()?;
        let address = claim.as_ref().map_or_else(default_address, UdpSocket::local_addr)?;
        let port = address.port().to_string();
        let args = args
            .iter()
            .map(|arg| arg.replace("{dir}", data_dir).replace("{port}", &port))
            .collect();
        Ok(Self {
            program,
            args,
            address,
            _port_claim: claim,
            log,
            process: None,
            exit_status: None,
        })
    }

    /// Returns the broker's listen address.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts the broker if it is down. Does not wait for it to become ready.
    pub(super) fn start(&mut self) -> io::Result<()> {
        if self.process.is_none() {
            let log = File::options().create(true).append(true).open(&self.log)?;
            let mut command = Command::new(&self.program);
            command.args(&self.args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            self.process = Some(ProcessGroup::spawn(&mut command)?);
            self.exit_status = None;
        }
        Ok(())
    }

    /// Kills the broker (SIGKILL).
    pub(super) fn kill(&mut self) -> io::Result<()> {
        self.poll_exit()?;
        match self.process.take() {
            Some(mut process) => process.kill_and_wait().map(drop),
            None => Ok(()),
        }
    }

    /// Shuts the broker down (SIGTERM), even if it is paused, and kills it after a timeout. A
    /// wrapper script must `exec` the broker; otherwise the broker is killed when the script exits.
    pub(super) fn stop(&mut self) -> io::Result<()> {
        self.poll_exit()?;
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.signal(Signal::TERM);
        process.signal(Signal::CONT);
        let started_at = Instant::now();
        while !process.has_exited()? && started_at.elapsed() < SHUTDOWN_TIMEOUT {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        process.kill_and_wait().map(drop)
    }

    /// Pauses the broker (SIGSTOP). It sends nothing after this returns.
    pub(super) fn pause(&self) -> io::Result<()> {
        self.process.iter().try_for_each(ProcessGroup::pause)
    }

    /// Resumes the broker (SIGCONT).
    pub(super) fn resume(&self) {
        self.process.iter().for_each(|process| process.signal(Signal::CONT));
    }

    /// Returns the exit status if the broker exited unexpectedly and has not been restarted.
    pub(super) fn poll_exit(&mut self) -> io::Result<Option<&str>> {
        if let Some(process) = &mut self.process
            && process.has_exited()?
        {
            self.exit_status = Some(process.kill_and_wait()?.to_string());
            self.process = None;
        }
        Ok(self.exit_status.as_deref())
    }

    /// Appends a line from the checker to the broker's log.
    pub(super) fn annotate_log(&self, line: &str) {
        // A logging failure must not fail the run.
        let log = File::options().create(true).append(true).open(&self.log);
        let _ = log.and_then(|mut log| writeln!(log, "straum-check: {line}"));
    }

    /// Returns the last 20 lines of the broker's log, across restarts.
    pub(super) fn log_tail(&self) -> Vec<String> {
        let tail = read_tail(&self.log).unwrap_or_default();
        let lines: Vec<&str> = tail.lines().collect();
        let skipped = lines.len().saturating_sub(TAIL_LINES);
        lines[skipped..].iter().map(|&line| line.to_owned()).collect()
    }
}

fn read_tail(log: &Path) -> io::Result<String> {
    let mut log = File::open(log)?;
    let skipped = log.metadata()?.len().saturating_sub(TAIL_BYTES);
    log.seek(SeekFrom::Start(skipped))?;
    let mut tail = Vec::new();
    log.take(TAIL_BYTES).read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// Returns Kafka's default address, `127.0.0.1:9092`, after checking that it is free.
fn default_address() -> io::Result<SocketAddr> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
    TcpListener::bind(address).map(|_| address).map_err(|error| {
        io::Error::other(format!(
            "Kafka's default address {address} is unavailable: {error}; add {{port}} \
             to the broker's arguments, for example --listen 127.0.0.1:{{port}}"
        ))
    })
}

/// Returns a UDP socket whose port is free for TCP.
fn claim_free_port() -> io::Result<UdpSocket> {
    let mut last_error = io::Error::other("no free port found");
    for _ in 0..MAX_PORT_ATTEMPTS {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, fastrand::u16(PORTS)));
        match UdpSocket::bind(address).and_then(|claim| TcpListener::bind(address).map(|_| claim)) {
            Ok(claim) => return Ok(claim),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
