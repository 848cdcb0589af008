//! A broker with its disk and network, and fault injection for all three.

mod broker;
mod disk;
mod proxy;

use std::io;
use std::net::SocketAddr;
use std::path::{self, Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use self::broker::BrokerProcess;
use self::disk::LoopDisk;
use self::proxy::FaultProxy;
use crate::kafka::fault::{BrokerFaultKind, BrokerFaultStep};
use crate::kafka::wire::probe::is_responsive;

/// How long a broker has to become ready.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);
/// The delay between readiness probes.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum time that one probe counts toward the startup timeout.
const MAX_PROBE_TIME: Duration = Duration::from_secs(2);
/// The minimum time between restarts of a broker that exits because its disk is full.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// Of the faults that would take down a broker that is still starting, one in this many does.
const FAULTS_PER_STARTUP_FAULT: u32 = 4;

/// A broker process with an optional disk and proxy for fault injection. Dropping it tears all of
/// them down.
#[derive(Debug)]
pub struct BrokerMachine {
    proxy: Option<FaultProxy>,
    broker: BrokerProcess, // must be dropped before `disk`
    disk: Option<LoopDisk>,
    /// The fault that took the broker down. Only healing that fault restarts it.
    downed_by: Option<BrokerFaultKind>,
    started_at: Instant,
    /// Whether the broker has been ready since it last started.
    was_ready: bool,
    /// Whether the disk has been full since the broker last started. If so, the broker is allowed
    /// to exit.
    disk_was_full: bool,
    rng: Rng,
}

impl BrokerMachine {
    /// Starts a broker. In `args`, `{port}` expands to its port and `{dir}` to its data directory.
    /// All files are created under `dir`. Only the faults in `kinds` can be injected later.
    ///
    /// # Errors
    /// Fails if the disk or proxy cannot be set up, or the broker cannot be spawned.
    pub fn new(
        program: PathBuf,
        args: &[String],
        dir: &Path,
        kinds: &[BrokerFaultKind],
        seed: u64,
    ) -> io::Result<Self> {
        let mut rng = Rng::with_seed(seed);
        let needs_disk = kinds.iter().any(|kind| kind.needs_disk());
        if needs_disk && !args.iter().any(|arg| arg.contains("{dir}")) {
            return Err(io::Error::other(
                "disk faults require the broker's data directory to be on the faulty disk; \
                 add {dir} to the broker's arguments",
            ));
        }

        let dir = &path::absolute(dir)?;
        let disk = needs_disk.then(|| LoopDisk::new(dir)).transpose()?;
        let data = disk.as_ref().map_or_else(|| dir.join("data"), LoopDisk::data_dir);
        std::fs::create_dir_all(&data)?;
        let broker = BrokerProcess::new(program, args, &data, dir.join("broker.log"))?;
        let proxy = kinds
            .contains(&BrokerFaultKind::Network)
            .then(|| FaultProxy::new(broker.address(), rng.u64(..)))
            .transpose()?;

        let mut machine = Self {
            proxy,
            broker,
            disk,
            downed_by: None,
            started_at: Instant::now(),
            was_ready: false,
            disk_was_full: false,
            rng,
        };
        machine.start()?;
        Ok(machine)
    }

    /// Returns the broker's listen address and the address that clients connect to, which is the
    /// proxy's if there is one.
    pub fn addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.broker.address(), self.client_address())
    }

    pub(super) fn client_address(&self) -> SocketAddr {
        self.proxy.as_ref().map_or(self.broker.address(), FaultProxy::address)
    }

    /// Injects or heals a fault. Returns `false` if the fault is skipped: a broker that is down
    /// cannot be killed or paused, and a broker that is still starting is usually spared so that it
    /// can make progress.
    ///
    /// # Errors
    /// Fails if a system call or command fails.
    pub fn apply_fault_step(&mut self, step: BrokerFaultStep) -> io::Result<bool> {
        let kind = step.kind();
        if step.is_heal() {
            self.broker.annotate_log(&format!("{} healed", kind.name()));
            return self.heal(kind).map(|()| true);
        }
        let has_effect = match kind {
            BrokerFaultKind::Kill | BrokerFaultKind::Restart | BrokerFaultKind::Power => {
                self.should_take_down()?
            }
            BrokerFaultKind::Pause => self.is_up()?,
            BrokerFaultKind::Quota => false,
            BrokerFaultKind::FullDisk | BrokerFaultKind::SlowDisk | BrokerFaultKind::Network => {
                true
            }
        };
        if has_effect {
            self.broker.annotate_log(kind.name());
            self.inject(kind)?;
        }
        Ok(has_effect)
    }

    fn is_up(&mut self) -> io::Result<bool> {
        Ok(self.downed_by.is_none() && self.broker.poll_exit()?.is_none())
    }

    fn should_take_down(&mut self) -> io::Result<bool> {
        if !self.is_up()? {
            return Ok(false);
        }
        Ok(self.was_ready || self.is_ready() || self.rng.u32(..FAULTS_PER_STARTUP_FAULT) == 0)
    }

    fn inject(&mut self, kind: BrokerFaultKind) -> io::Result<()> {
        if kind.takes_broker_down() {
            self.downed_by = Some(kind);
        }
        match kind {
            BrokerFaultKind::Kill => self.broker.kill()?,
            BrokerFaultKind::Restart => self.broker.stop()?,
            BrokerFaultKind::Power => self.cut_power()?,
            BrokerFaultKind::Pause => self.broker.pause()?,
            BrokerFaultKind::FullDisk => {
                self.disk_was_full |= self.broker.poll_exit()?.is_none();
                self.disk()?.fill()?;
            }
            BrokerFaultKind::SlowDisk => {
                let rng = self.rng.fork();
                self.disk()?.start_stalls(rng)?;
            }
            BrokerFaultKind::Network => self.proxy()?.inject_fault(),
            BrokerFaultKind::Quota => return Err(fault_not_enabled_error()),
        }
        Ok(())
    }

    fn heal(&mut self, kind: BrokerFaultKind) -> io::Result<()> {
        match kind {
            BrokerFaultKind::Pause => self.broker.resume(),
            BrokerFaultKind::FullDisk => self.disk()?.release_filled_space()?,
            BrokerFaultKind::SlowDisk => self.disk()?.stop_stalls(),
            BrokerFaultKind::Network => self.proxy()?.heal_fault(),
            BrokerFaultKind::Quota => return Err(fault_not_enabled_error()),
            BrokerFaultKind::Kill | BrokerFaultKind::Restart | BrokerFaultKind::Power => {
                if self.downed_by == Some(kind) {
                    self.start()?;
                }
            }
        }
        Ok(())
    }

    /// Heals all faults. The broker may not be ready immediately.
    ///
    /// # Errors
    /// Fails if a system call or command fails.
    pub fn heal_all(&mut self) -> io::Result<()> {
        self.broker.annotate_log("healing all faults");
        self.proxy.iter().for_each(FaultProxy::heal_fault);
        if let Some(disk) = &mut self.disk {
            disk.stop_stalls();
            disk.release_filled_space()?;
        }
        self.broker.resume();
        if self.downed_by.is_some() { self.start() } else { Ok(()) }
    }

    /// Returns whether the broker responds to a probe, which bypasses the proxy.
    pub fn is_ready(&mut self) -> bool {
        let is_ready = is_responsive(self.broker.address());
        self.was_ready |= is_ready;
        is_ready
    }

    /// Waits up to a minute for the broker to respond, or until `is_canceled` returns `true`.
    ///
    /// # Errors
    /// Fails if the broker exits or does not respond in time, or if the wait is canceled.
    pub fn wait_until_ready(&mut self, mut is_canceled: impl FnMut() -> bool) -> io::Result<()> {
        // Time during which the checker itself is paused does not count toward the timeout.
        let mut waited = Duration::ZERO;
        let mut last = Instant::now();
        while !self.is_ready() {
            if let Some(status) = self.poll_unexpected_exit()? {
                return Err(io::Error::other(format!("broker exited unexpectedly: {status}")));
            }
            waited += last.elapsed().min(MAX_PROBE_TIME);
            last = Instant::now();
            if waited > STARTUP_TIMEOUT {
                return Err(io::Error::other(format!(
                    "broker at {} did not respond within a minute; check that its arguments set \
                     the port to {{port}}",
                    self.broker.address()
                )));
            }
            if is_canceled() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            thread::sleep(READY_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the exit status if the broker exited unexpectedly. A broker whose disk was full is
    /// allowed to exit, and this method restarts it instead, so it must be called periodically.
    ///
    /// # Errors
    /// Fails if a system call fails.
    pub fn poll_unexpected_exit(&mut self) -> io::Result<Option<String>> {
        let Some(status) = self.broker.poll_exit()?.map(str::to_owned) else { return Ok(None) };
        if !self.disk_was_full {
            return Ok(Some(status));
        }
        if self.started_at.elapsed() >= RESTART_BACKOFF {
            self.broker
                .annotate_log(&format!("broker exited after a full disk ({status}), restarting"));
            self.start()?;
        }
        Ok(None)
    }

    /// Returns the last 20 lines of the broker's output, across restarts.
    pub fn stderr_tail(&self) -> Vec<String> {
        self.broker.log_tail()
    }

    fn start(&mut self) -> io::Result<()> {
        self.downed_by = None;
        self.started_at = Instant::now();
        self.was_ready = false;
        self.disk_was_full = self.disk.as_ref().is_some_and(LoopDisk::is_full);
        self.broker.start()
    }

    /// Simulates a power failure. Pauses the broker first, so that it cannot react to failing
    /// writes.
    fn cut_power(&mut self) -> io::Result<()> {
        self.broker.pause()?;
        let Self { broker, disk, .. } = self;
        disk.as_mut().ok_or_else(fault_not_enabled_error)?.cut_power(|| broker.kill())
    }

    fn disk(&mut self) -> io::Result<&mut LoopDisk> {
        self.disk.as_mut().ok_or_else(fault_not_enabled_error)
    }

    fn proxy(&self) -> io::Result<&FaultProxy> {
        self.proxy.as_ref().ok_or_else(fault_not_enabled_error)
    }
}

fn fault_not_enabled_error() -> io::Error {
    io::Error::other("fault is not enabled for this broker")
}
