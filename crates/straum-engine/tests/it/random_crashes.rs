//! Many crashes in one life of a folder: random commands of every kind, syncs, and again and again a power cut, a kill, an
//! error, a full disk or another size of segments, in any step and during recoveries, too. What was acknowledged is there
//! after each. The engine in memory says what is right, and a seed decides everything.
//!
//! `STRAUM_SEEDS=20000 cargo test --release -p straum-engine --test it random_crashes` tries more of them.

use std::collections::VecDeque;
use std::io::ErrorKind;

use crate::common::{Disk, GROUPS, Owned, PARTITIONS, Shown, now, options, shown, try_open};
use fastrand::Rng;
use straum_engine::files::Files;
use straum_engine::files::simulated::{Failure, SimulatedFiles};
use straum_engine::{COPIES, Engine, OpenError, Refused, RegisterVersion};

const LOGS: [&str; 4] = ["a", PARTITIONS[0], "c", PARTITIONS[1]];

/// All that an engine shows, and the versions of its registers: whatever a command changes is in it.
type Seen = (Shown, Vec<RegisterVersion>);

fn seen<F: Files>(engine: &Engine<F>) -> Seen {
    (shown(engine, &GROUPS), engine.registers("").map(|(_, version, _)| version).collect())
}

/// A command, with the id that its log has on the disk. Nothing shows whether a log was there that was dropped right before a crash,
/// so the ids of later ones may be others in memory.
fn on_disk(command: &Owned, engine: &Disk) -> Owned {
    let mut command = command.clone();
    if let Owned::Compact { log, id, .. } = &mut command {
        *id = engine.bounds(log).map_or(0, |bounds| bounds.id);
    }
    command
}

struct Story {
    rng: Rng,
    files: SimulatedFiles,
    time_ms: u64,
    /// All commands that took effect, and of which the folder must or may know.
    history: Vec<Owned>,
    /// The number of acknowledged commands.
    acknowledged: usize,
    /// The right state after all commands.
    memory: Engine,
    /// How often the process or the machine ended before its time.
    crashes: usize,
    /// With large ones, segments are kept. The largest have several sectors, and some need a segment of their own.
    most_record_bytes: usize,
}

impl Story {
    fn new(seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            files: SimulatedFiles::new(seed),
            time_ms: 1_000,
            history: Vec::new(),
            acknowledged: 0,
            memory: Engine::in_memory(),
            crashes: 0,
            most_record_bytes: 60,
        }
    }

    /// Lives of several processes in one folder: how many crashes there were.
    ///
    /// # Errors
    /// A description of the loss.
    fn tell(mut self) -> Result<usize, String> {
        for _ in 0..self.rng.u32(4..14) {
            self.files.set_capacity(u64::MAX);
            self.plan_a_failure();
            let mut engine = self.start()?;
            self.recognise(&engine)?;
            self.live(&mut engine)?;
            drop(engine);
            let ends_well = self.rng.u32(..8) == 0 && !self.files.has_forgotten_names();
            if !ends_well {
                self.crash();
            }
        }
        Ok(self.crashes)
    }

    /// The power goes off, or only the process ends and the machine goes on.
    fn crash(&mut self) {
        self.crashes += 1;
        if self.files.has_forgotten_names() || self.rng.bool() {
            self.files.crash();
        } else {
            self.files.kill();
        }
    }

    fn plan_a_failure(&mut self) {
        let step = self.files.steps() + self.rng.u64(..150);
        match self.rng.u32(..6) {
            0..=2 => self.files.fail_at(step, Failure::Crash),
            3 => {
                let kind = *self.rng.choice(&[ErrorKind::StorageFull, ErrorKind::Other]).unwrap();
                self.files.fail_at(step, Failure::Error(kind));
            }
            _ => {}
        }
    }

    /// Opens the folder, however often the power goes off meanwhile: no crash is a reason to refuse.
    fn start(&mut self) -> Result<Disk, String> {
        let segment_bytes = *self.rng.choice(&[300, 400, 700, 2_000, 8_000]).unwrap();
        self.most_record_bytes = *self.rng.choice(&[60, 200, 3_000]).unwrap();
        loop {
            match try_open(&self.files, options(segment_bytes)) {
                Ok((engine, _)) => return Ok(engine),
                Err(OpenError::Io { .. }) => self.crash(),
                Err(refused) => return Err(format!("refused: {refused}")),
            }
        }
    }

    /// There is everything that was acknowledged, and of the rest a first part. That is the history from now on.
    fn recognise(&mut self, engine: &Disk) -> Result<(), String> {
        let found = seen(engine);
        self.memory = Engine::in_memory();
        for known in 0..=self.history.len() {
            self.memory.sync(now(self.time_ms)).unwrap();
            if known >= self.acknowledged && seen(&self.memory) == found {
                self.history.truncate(known);
                self.acknowledged = known;
                return Ok(());
            }
            if let Some(command) = self.history.get(known) {
                self.memory.apply(&command.command()).unwrap();
            }
        }
        let (all, acknowledged) = (self.history.len(), self.acknowledged);
        Err(format!(
            "after {all} commands, {acknowledged} acknowledged, this was never so: {found:?}"
        ))
    }

    /// The life of a process, until something fails.
    fn live(&mut self, engine: &mut Disk) -> Result<(), String> {
        let mut begun = VecDeque::new();
        for _ in 0..self.rng.u32(..80) {
            self.time_ms += self.rng.u64(..50);
            match self.rng.u32(..17) {
                0..=3 => {
                    if engine.sync(now(self.time_ms)).is_err() {
                        return Ok(());
                    }
                    self.acknowledged = self.history.len();
                    begun.clear();
                }
                12..=13 => {
                    let Ok(flush) = engine.begin_sync() else { return Ok(()) };
                    if let Some(flush) = flush.filter(|_| self.rng.bool()) {
                        flush.run();
                    }
                    begun.push_back(self.history.len());
                }
                14..=15 => {
                    if engine.finish_sync(now(self.time_ms)).is_err() {
                        return Ok(());
                    }
                    self.acknowledged = begun.pop_front().unwrap_or(self.acknowledged);
                    if engine.work().is_err() {
                        return Ok(());
                    }
                }
                16 => {
                    if engine.work().is_err() {
                        return Ok(());
                    }
                }
                4 => {
                    let capacity_bytes = *self.rng.choice(&[u64::MAX, 5_000]).unwrap();
                    self.files.set_capacity(capacity_bytes);
                }
                _ => {
                    let command = self.command();
                    match engine.apply(&on_disk(&command, engine).command()) {
                        Ok(outcome) => {
                            let right = self.memory.apply(&command.command()).unwrap();
                            if outcome != right {
                                return Err(format!("{command:?}: {outcome:?}, not {right:?}"));
                            }
                            self.history.push(command);
                        }
                        Err(Refused::Failed(_)) => return Ok(()),
                        Err(_) => {} // Too large for such segments, or no room.
                    }
                }
            }
        }
        Ok(())
    }

    fn command(&mut self) -> Owned {
        let rng = &mut self.rng;
        // The last ones come seldom.
        let log = LOGS[rng.usize(..LOGS.len()).min(rng.usize(..LOGS.len()))].to_owned();
        let offset = rng.u64(..60);
        let record = vec![rng.u8(..); rng.usize(..self.most_record_bytes)];
        // A topic that came and went before a crash would leave nothing to see but a gap in the versions.
        let may_delete =
            !self.history[self.acknowledged..].iter().any(|it| matches!(it, Owned::PutTopic));
        match rng.u32(..31) {
            28 if may_delete => Owned::DeleteTopic,
            29..=30 => Owned::PutTopic,
            20..=27 => self.compaction(log),
            0..=1 => Owned::Commit { log, offset },
            2 => Owned::Raise { log, offset },
            3..=4 => Owned::Set { name: ["r", "s"][rng.usize(..2)].into(), value: record },
            5..=8 => {
                // The next one, or the last one once more.
                let next = self.produced(&log);
                let first_sequence = next.saturating_sub(self.rng.u32(..2));
                Owned::Produce { log, id: 7, first_sequence }
            }
            9..=10 => Owned::Cut { log, before: offset },
            11 => Owned::Drop { log },
            _ => Owned::Append { log, record, count: rng.u32(1..3) },
        }
    }

    /// A step of compaction: one more copy, or copies in the place of records, or copies that go.
    fn compaction(&mut self, log: String) -> Owned {
        let mut names = (0..2).map(|name| format!("{log}{COPIES}{name}"));
        let used = self.memory.copies(&log).map(|copies| copies.key);
        let copies = names.rfind(|name| Some(&**name) != used).unwrap_or_default();
        let end = |log: &str| self.memory.bounds(log).map_or(0, |bounds| bounds.next_offset);
        let (end, left) = (end(&copies), end(&log).saturating_sub(end(&copies)));
        match self.rng.u32(..9) {
            0 => Owned::Drop { log: copies },
            1..=4 if end > 0 => {
                let id = self.memory.bounds(&log).map_or(0, |bounds| bounds.id);
                Owned::Compact { log, id, copies, end }
            }
            _ => {
                let count = self.rng.u32(1..7).min(u32::try_from(left).unwrap()).max(1);
                Owned::Append { log: copies, record: vec![1; self.rng.usize(..40)], count }
            }
        }
    }

    /// How many numbers the producer has used for this log since it began.
    fn produced(&self, log: &str) -> u32 {
        let is_dropped =
            |command: &&Owned| matches!(command, Owned::Drop { log: its } if its == log);
        let since = self.history.iter().rev().take_while(|command| !is_dropped(command));
        let numbers = since.filter_map(|command| match command {
            Owned::Produce { log: its, first_sequence, .. } if its == log => {
                Some(first_sequence + 1)
            }
            _ => None,
        });
        numbers.max().unwrap_or(0)
    }
}

#[test]
fn however_often_it_crashes_what_was_acknowledged_is_there() {
    let seeds = std::env::var("STRAUM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let seeds = seeds.unwrap_or(200);
    let mut crashes = 0;
    for seed in 0..seeds {
        crashes += Story::new(seed).tell().unwrap_or_else(|lost| panic!("seed {seed}: {lost}"));
    }
    println!("{crashes} crashes in {seeds} folders");
    assert!(crashes as u64 > 3 * seeds);
}

/// The same stories on a disk that does not sync: this test would notice.
#[test]
fn a_journal_that_loses_something_is_found_out() {
    let found_out = (0..20).filter(|seed| {
        let story = Story::new(*seed);
        story.files.ignore_syncs();
        story.tell().is_err()
    });
    assert!(found_out.count() > 10);
}
