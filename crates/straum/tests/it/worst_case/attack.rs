//! The attack of one hostile client on a broker process. The broker must stay within a container of
//! the recommended size, and a well-behaved client must see no error and a p99 under 250 ms.
//!
//! The attack needs Linux, for `/proc` and for addresses in 127.0.0.0/8.
//!
//! ```sh
//! WORST_CASE_BROKER=$PWD/target/release/straum \
//!   cargo test -p straum --test it -- --ignored --nocapture worst_case::attack
//! ```
//!
//! | `WORST_CASE_…` | Meaning | Default |
//! |---|---|---|
//! | `BROKER` | Path of the binary | The debug build |
//! | `OPTIONS` | More options for `straum serve`; `{dir}` is a temporary directory | `--data-dir {dir}` |
//! | `MEMORY_MB` | The budget for `--memory`; 0 omits both the option and the check | 256 |
//! | `SECONDS` | Duration, below the 30 minutes after which the fixture's members expire | 600 |
//! | `SEED` | Determines the cases and their order | 1 |
//! | `APIS`, `SHAPES`, `DELIVERIES` | Comma-separated names to run; `-Name` excludes one | All |
//! | `PORT` | The broker's port. The next one serves its metrics | Free ports |
//! | `LOG` | A file for the broker's log, interleaved with the cases | None |

use std::collections::VecDeque;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, iter, thread};

use fastrand::Rng;
use kafka_protocol::messages::ApiKey;
use straum_broker::api::APIS;
use straum_broker::limits::allotments::{MAX_REQUEST_BYTES, MemoryAllotments};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::bystander::{self, Sample};
use super::delivery::{ATTACKER, Delivery, connect};
use super::fixture::{Fixture, Scale};
use super::report::{self, Round};
use super::requests::{Case, MAX_VARIED_BYTES, Shape, cases, copies};
use crate::broker_process::{BINARY, ChildProcess, free_port, isolated_command};
use crate::common::Client;

const MIB: u64 = 1 << 20;

/// The recommended container has this many MiB for each MB of the budget.
const CONTAINER_FACTOR: u64 = 2;

/// The address of the clients that own the fixture.
const OWNER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// Request sizes are just under these powers of two, unless a limit of the broker is lower.
const SIZE_EXPONENTS: [u32; 14] = [12, 12, 14, 16, 16, 17, 18, 19, 20, 21, 22, 23, 27, 27];

/// One case in this many is not shrunk to the broker's limits before it is sent.
const EXCESSIVE_INTERVAL: usize = 8;

/// Such a case may have this many times the elements that the broker admits.
const EXCESS_FACTOR: usize = 5;

/// One case in this many is followed by a `Produce` of the largest size, which is read in pieces.
const LARGE_PRODUCE_INTERVAL: usize = 40;

/// The shapes of those requests. All but `Batches` and `Bombs` have small or empty partitions.
const LARGE_PRODUCE_SHAPES: [Shape; 4] =
    [Shape::Empty, Shape::Repeated, Shape::Batches, Shape::Bombs];

/// How long a case has the broker to itself while the broker is busy with it.
const MAX_ROUND: Duration = Duration::from_secs(5);

/// How long connections stay open after their round.
const LINGER: Duration = Duration::from_secs(25);

/// The most connections that stay open, which is below the default `--max-connections`.
const MAX_LINGERING: usize = 9_000;

/// The most request bytes that the attacker keeps for those connections.
const MAX_LINGERING_BYTES: usize = 1 << 30;

fn setting<T: std::str::FromStr<Err: Debug>>(name: &str) -> Option<T> {
    env::var(format!("WORST_CASE_{name}")).ok().map(|value| value.parse().unwrap())
}

fn is_selected(filter: &str, name: impl Debug) -> bool {
    let filter = setting::<String>(filter).unwrap_or_default();
    let name = format!("{name:?}");
    let (excluded, included): (Vec<_>, Vec<_>) =
        filter.split_terminator(',').partition(|word| word.starts_with('-'));
    !excluded.iter().any(|word| word[1..].eq_ignore_ascii_case(&name))
        && (included.is_empty() || included.iter().any(|word| word.eq_ignore_ascii_case(&name)))
}

/// The broker's log, and what the report needs from it.
#[derive(Default)]
struct Log {
    file: Option<File>,
    long_jobs: Vec<(Instant, String)>,
    panics: Vec<String>,
    last_line: String,
}

impl Log {
    fn write(&mut self, line: &str) {
        if let Some(file) = &mut self.file {
            file.write_all(format!("{line}\n").as_bytes()).unwrap();
        }
    }

    fn record(&mut self, line: String) {
        self.write(&line);
        if let Some((_, fields)) = line.split_once("held the broker's thread") {
            self.long_jobs.push((Instant::now(), fields.to_owned()));
        } else if line.contains("panicked") {
            self.panics.push(line.clone());
        }
        self.last_line = line;
    }
}

/// The broker under attack. Its log goes through a pipe, because the report needs to know when each
/// line arrived.
struct Target {
    child: ChildProcess,
    port: u16,
    metrics_port: u16,
    log: Arc<Mutex<Log>>,
    _dir: tempfile::TempDir,
}

impl Target {
    async fn start(memory_mb: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (port, metrics_port) =
            setting("PORT").map_or_else(|| (free_port(), free_port()), |port| (port, port + 1));
        let binary = setting("BROKER").unwrap_or(BINARY.to_owned());
        let options = setting("OPTIONS").unwrap_or("--data-dir {dir}".to_owned());
        let mut command = isolated_command(binary);
        command
            .args(["serve", &format!("--listen=127.0.0.1:{port}")])
            .arg(format!("--monitor=127.0.0.1:{metrics_port}"))
            .args((memory_mb > 0).then(|| format!("--memory={memory_mb}MB")))
            .args(options.replace("{dir}", dir.path().to_str().unwrap()).split_whitespace())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = ChildProcess::spawn(&mut command);
        let file = setting::<String>("LOG").map(|path| File::create(path).unwrap());
        let log = Arc::new(Mutex::new(Log { file, ..Log::default() }));
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let shared = log.clone();
        thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| shared.lock().unwrap().record(line));
        });
        let mut target = Self { child, port, metrics_port, log, _dir: dir };
        while connect(OWNER, port, None).await.is_err() {
            sleep(Duration::from_millis(50)).await;
            assert_eq!(target.exit(), None);
        }
        target
    }

    /// Describes how the broker exited, if it has.
    fn exit(&mut self) -> Option<String> {
        let status = self.child.try_wait().unwrap()?;
        Some(format!("the broker exited with {status}: {}", self.log.lock().unwrap().last_line))
    }

    fn proc_path(&self, file: &str) -> String {
        format!("/proc/{}/{file}", self.child.id())
    }

    /// Returns a size from `/proc/PID/status` in bytes, or 0 if the broker has exited.
    fn memory_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(self.proc_path("status")).unwrap_or_default();
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        value.map_or(0, |kib| kib.trim().parse::<u64>().unwrap() * 1_024)
    }

    /// Returns the peak RSS since the previous call.
    fn take_peak_rss_bytes(&self) -> u64 {
        let peak = self.memory_bytes("VmHWM:");
        fs::write(self.proc_path("clear_refs"), "5").ok();
        peak
    }

    fn cpu_ms(&self) -> u64 {
        let stat = fs::read_to_string(self.proc_path("stat")).unwrap_or_default();
        stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum()
    }

    async fn longest_job(&self) -> Option<String> {
        let mut stream = connect(OWNER, self.metrics_port, None).await.ok()?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.ok()?;
        let mut page = String::new();
        timeout(MAX_ROUND, stream.read_to_string(&mut page)).await.ok()?.ok()?;
        let (_, rest) = page.split_once("\nstraum_longest_job_seconds")?;
        Some(rest.lines().next()?.trim().to_owned())
    }
}

/// The connections of a case whose round is over.
struct Lingering {
    since: Instant,
    request_bytes: usize,
    connections: JoinSet<std::io::Result<u32>>,
}

struct Attack {
    target: Target,
    fixture: Fixture,
    /// The broker's limit on a batch, and on any request but `Produce`.
    max_batch_bytes: usize,
    rounds: Vec<Round>,
    lingering: VecDeque<Lingering>,
}

impl Attack {
    /// Ends the current round and starts the next.
    fn start_round(&mut self, kind: String, description: String) {
        let peak_rss_bytes = self.target.take_peak_rss_bytes();
        let cpu_ms = self.target.cpu_ms();
        if let Some(last) = self.rounds.last_mut() {
            last.peak_rss_bytes = peak_rss_bytes;
            last.cpu_ms = cpu_ms.saturating_sub(last.cpu_ms);
        }
        self.target.log.lock().unwrap().write(&format!("--- {description}"));
        self.rounds.push(Round {
            kind,
            description,
            started: Instant::now(),
            rss_before_bytes: self.target.memory_bytes("VmRSS:"),
            peak_rss_bytes,
            cpu_ms,
            response_bytes: 0,
        });
    }

    /// Runs a step that maintains the fixture. The broker may refuse it, since it is under attack.
    async fn maintain(
        &mut self,
        name: &str,
        step: impl AsyncFnOnce(&mut Fixture, &mut Client) -> Option<()>,
    ) {
        self.start_round(name.into(), format!("({name})"));
        if let Ok(stream) = connect(OWNER, self.target.port, None).await {
            let mut client = Client::from_stream(stream);
            timeout(2 * MAX_ROUND, step(&mut self.fixture, &mut client)).await.ok();
        }
    }

    /// Runs a case. While the broker closes the connection, tries again with a smaller request, to
    /// find one that is just under a limit that depends on the broker's state.
    async fn run(&mut self, mut case: Case, delivery: Delivery, may_exceed_limits: bool) {
        if case.harms_topics() {
            self.maintain("restore spare topics", Fixture::restore_spare_topics).await;
        }
        if case.harms_transactions() {
            self.maintain("restore spare transaction", Fixture::restore_spare_transaction).await;
        }
        let mut frame = if may_exceed_limits {
            case.max_elements *= EXCESS_FACTOR;
            case.encode(&self.fixture)
        } else {
            case.shrink_to_limits(&self.fixture, self.max_batch_bytes)
        };
        if delivery.bytes_between_stalls().is_some() {
            // The request holds memory even if its connection would be closed in the end.
            self.send(&case, &frame, delivery).await;
            return;
        }
        let mut divisor = 8;
        while !self.send(&case, &frame, Delivery::Once).await {
            case.max_bytes = frame.len().min(case.max_bytes) * 4 / divisor;
            divisor += 1;
            let smaller = case.encode(&self.fixture);
            if smaller.len() >= frame.len() || smaller.len() < 2_000 {
                return;
            }
            frame = smaller;
        }
        if delivery != Delivery::Once {
            self.send(&case, &frame, delivery).await;
        }
    }

    /// Runs a `Produce` of the largest size, if the filters allow any. All deliveries are equally
    /// likely.
    async fn run_large_produce(&mut self, cases: &[Case], deliveries: &[Delivery], rng: &mut Rng) {
        let is_suitable = |case: &&Case| {
            case.api.key == ApiKey::Produce
                && case.api.versions.contains(&case.version)
                && LARGE_PRODUCE_SHAPES.contains(&case.shape)
        };
        let suitable: Vec<_> = cases.iter().filter(is_suitable).collect();
        let Some(case) = rng.choice(suitable) else { return };
        let mut deliveries = deliveries.to_vec();
        deliveries.dedup();
        let seed = rng.u64(1..1_000_000);
        let case = Case { max_bytes: MAX_REQUEST_BYTES, max_elements: usize::MAX, seed, ..*case };
        self.run(case, rng.choice(deliveries).unwrap(), false).await;
    }

    /// Returns `false` if the broker closed a connection.
    async fn send(&mut self, case: &Case, frame: &bytes::Bytes, delivery: Delivery) -> bool {
        let (count, requests) = delivery.counts(frame.len());
        self.close_lingering(count);
        self.start_round(
            format!("{:?} {:?}", case.api.key, case.shape),
            format!(
                "{case} seed {}, {} bytes, {delivery:?} {count}x{requests}",
                case.seed,
                frame.len()
            ),
        );
        let port = self.target.port;
        let mut frames = copies(frame);
        let request_bytes =
            frame.len() * if frame.len() <= MAX_VARIED_BYTES { count * requests } else { 1 };
        let mut connections: JoinSet<_> = (0..count)
            .map(|_| delivery.send(port, frames.by_ref().take(requests).collect()))
            .collect();
        let mut is_accepted = true;
        let mut cpu_ms = self.target.cpu_ms();
        let round = self.rounds.last_mut().unwrap();
        while round.started.elapsed() < MAX_ROUND {
            match timeout(Duration::from_millis(60), connections.join_next()).await {
                Ok(None) => break,
                Ok(Some(result)) => match result.unwrap() {
                    Ok(bytes) => round.response_bytes = round.response_bytes.max(bytes.into()),
                    Err(_) => is_accepted = false,
                },
                Err(_) => {
                    let before_ms = std::mem::replace(&mut cpu_ms, self.target.cpu_ms());
                    if cpu_ms <= before_ms + 10 {
                        break; // The broker is not working on the case, but waiting.
                    }
                }
            }
        }
        if round.started.elapsed() >= MAX_ROUND {
            round.description += ", UNFINISHED";
        }
        if !connections.is_empty() {
            // Only deliveries that are meant to hold on get the full time.
            let head_start = if delivery.lingers() { Duration::ZERO } else { LINGER / 2 };
            let since = Instant::now().checked_sub(head_start).unwrap();
            self.lingering.push_back(Lingering { since, request_bytes, connections });
        }
        is_accepted
    }

    /// Closes the connections whose time is up, and more to make room for `needed` new ones.
    fn close_lingering(&mut self, needed: usize) {
        self.lingering.retain_mut(|case| {
            while case.connections.try_join_next().is_some() {}
            !case.connections.is_empty() && case.since.elapsed() < LINGER
        });
        while self.open_connections() + needed > MAX_LINGERING
            || self.lingering.iter().map(|case| case.request_bytes).sum::<usize>()
                > MAX_LINGERING_BYTES
        {
            self.lingering.pop_front();
        }
    }

    fn open_connections(&self) -> usize {
        self.lingering.iter().map(|case| case.connections.len()).sum()
    }

    fn peak_rss_bytes(&self) -> u64 {
        self.rounds.iter().map(|round| round.peak_rss_bytes).max().unwrap_or(0)
    }

    /// Runs cases until the time is up or the broker exits.
    async fn run_all(&mut self, samples: &Mutex<Vec<Sample>>) {
        let mut rng = Rng::with_seed(setting("SEED").unwrap_or(1));
        let duration = Duration::from_secs(setting("SECONDS").unwrap_or(600));
        let cases = shuffled_cases(&mut rng);
        let deliveries: Vec<_> = Delivery::WEIGHTS
            .into_iter()
            .filter(|(delivery, _)| is_selected("DELIVERIES", delivery))
            .flat_map(|(delivery, weight)| iter::repeat_n(delivery, weight))
            .collect();
        let start = Instant::now();
        let mut reports = 0;
        let mut reported_samples = 0;
        for (done, case) in cases.iter().cycle().enumerate() {
            let is_over = start.elapsed() >= duration || self.target.exit().is_some();
            if is_over || start.elapsed().as_secs() / 10 > reports {
                reports = start.elapsed().as_secs() / 10;
                self.maintain("delete other topics", async |f, c| f.delete_other_topics(c).await)
                    .await;
                let longest_job = self.target.longest_job().await.unwrap_or("unknown".into());
                let samples = samples.lock().unwrap();
                let recent = &samples[std::mem::replace(&mut reported_samples, samples.len())..];
                println!(
                    "{:>4} s: {done} cases of {}, {} connections, RSS {} MB (peak {}), longest job \
                     {longest_job} s; bystander: p99 {:.0?}, {} errors",
                    start.elapsed().as_secs(),
                    cases.len(),
                    self.open_connections(),
                    self.target.memory_bytes("VmRSS:") / 1_000_000,
                    self.peak_rss_bytes() / 1_000_000,
                    report::percentile(recent.iter().map(|sample| sample.latency).collect(), 99),
                    recent.iter().filter(|sample| sample.error.is_some()).count(),
                );
            }
            if is_over {
                return;
            }
            let max_bytes = (1 << rng.choice(SIZE_EXPONENTS).unwrap()).min(MAX_REQUEST_BYTES) - 100;
            let case = Case { max_bytes, seed: rng.u64(1..1_000_000), ..*case };
            let may_exceed_limits = done % EXCESSIVE_INTERVAL == 0;
            self.run(case, *rng.choice(&deliveries).unwrap(), may_exceed_limits).await;
            if done % LARGE_PRODUCE_INTERVAL == 0 {
                self.run_large_produce(&cases, &deliveries, &mut rng).await;
            }
        }
    }
}

/// Returns the selected cases. Every API and shape comes up once before any comes up again, so
/// that a short run is broad too.
fn shuffled_cases(rng: &mut Rng) -> Vec<Case> {
    let apis = APIS.iter().filter(|api| is_selected("APIS", api.key));
    let mut all: Vec<_> =
        apis.flat_map(cases).filter(|case| is_selected("SHAPES", case.shape)).collect();
    assert!(!all.is_empty(), "the filters select no case");
    rng.shuffle(&mut all);
    let mut counts = std::collections::HashMap::new();
    all.sort_by_cached_key(|case| {
        let count = counts.entry((case.api.key as i16, case.shape as u8));
        *count.and_modify(|count| *count += 1).or_insert(0)
    });
    all
}

#[tokio::test]
#[ignore = "takes ten minutes and needs a release build; nightly's resources:worst-case runs it"]
async fn broker_and_bystander_survive() {
    rlimit::increase_nofile_limit(20_000).unwrap();
    let memory_mb = setting("MEMORY_MB").unwrap_or(256);
    let target = Target::start(memory_mb).await;
    let started = Instant::now();
    let port = target.port;
    let client_at = async |source| Client::from_stream(connect(source, port, None).await.unwrap());
    let group = bystander::prepare(&mut client_at(Ipv4Addr::LOCALHOST).await).await;
    let budget = match usize::try_from(memory_mb).unwrap() {
        0 => MemoryAllotments::from_cgroup(),
        megabytes => MemoryAllotments::new(megabytes * 1_000_000),
    };
    let max_batch_bytes = budget.max_batch_bytes();
    let scale =
        Scale { groups: 10_000, partitions: 50_000, large_bytes: 1_000_000, max_batch_bytes };
    let fixture = Fixture::create(scale, async || client_at(OWNER).await).await;
    println!(
        "Created the fixture in {:.0?}: RSS {} MB (peak {}). Attacking from {ATTACKER}.",
        started.elapsed(),
        target.memory_bytes("VmRSS:") / 1_000_000,
        target.memory_bytes("VmHWM:") / 1_000_000,
    );
    let mut attack =
        Attack { target, fixture, max_batch_bytes, rounds: Vec::new(), lingering: VecDeque::new() };
    attack.start_round("fixture".into(), "(create the fixture)".into());
    let fixture_peak_bytes = attack.peak_rss_bytes();

    let shared = Arc::new((Mutex::new(Vec::new()), AtomicBool::new(false)));
    let (samples, stop) = &*Arc::clone(&shared);
    let bystander = thread::spawn(move || bystander::run(port, &group, &shared.0, &shared.1));
    attack.run_all(samples).await;
    attack.lingering.clear();
    stop.store(true, Ordering::Relaxed);
    tokio::task::spawn_blocking(|| bystander.join().unwrap()).await.unwrap();
    let mut failures = Vec::from_iter(attack.target.exit());
    if failures.is_empty()
        && attack.fixture.is_intact(&mut client_at(OWNER).await).await != Some(true)
    {
        failures.push("the fixture has lost topics or group members".into());
    }
    attack.start_round(String::new(), "(end)".into());
    attack.rounds.pop();

    let samples = samples.lock().unwrap();
    let log = attack.target.log.lock().unwrap();
    report::print_suspects(&attack.rounds, &samples, &log.long_jobs);
    println!("\nThe last cases:");
    for round in &attack.rounds[attack.rounds.len().saturating_sub(6)..] {
        println!("          {}", round.description);
    }
    failures.extend(report::check_bystander(&samples));
    failures.extend(log.panics.first().cloned());
    let peak_bytes = attack.peak_rss_bytes().max(fixture_peak_bytes);
    println!("\nPeak RSS: {} MB. Long jobs: {}.", peak_bytes / 1_000_000, log.long_jobs.len());
    if memory_mb > 0 && peak_bytes > CONTAINER_FACTOR * memory_mb * MIB {
        failures
            .push(format!("the peak RSS of {peak_bytes} bytes exceeds the recommended container"));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
