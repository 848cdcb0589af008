//! The actions of clients, and the work on segments and objects.

use straum_engine::shared::StorePlace;
use straum_engine::{Append, Budget, Command, Offset, ReadError, WriteBatch};

use super::{CLEANS_UP, COUNTER, LOGS, NOBODY, READER, REPLICAS, Seat, World, compaction, count};

impl World {
    /// A client of any replica appends something, or reads.
    pub(super) fn client(&mut self) {
        let seat = self.rng.usize(..REPLICAS);
        if self.seats[seat].halted_until_ns > self.now_ns {
            return;
        }
        let log = LOGS[self.rng.usize(..LOGS.len())];
        match self.rng.u8(..20) {
            0..5 => return self.read(seat, log),
            5..9 => return self.transact(seat),
            _ => {}
        }
        match self.rng.u8(..60) {
            0..3 => return self.pass_through(seat),
            3 => return self.cut(seat, log),
            4 => return self.clean_up(seat),
            5..10 => return self.raise(seat),
            10..12 => return self.ask_for_all(seat),
            12..20 => return self.compact(seat),
            20 => return self.drop_lost_copies(seat),
            21 => return self.abort_late(seat),
            22 => return self.read_committed(seat),
            23..29 => return self.use_topic(seat),
            _ => {}
        }
        let size = if self.rng.u8(..4) == 0 { self.rng.usize(..100_000) } else { 10 };
        self.append(seat, log, size);
    }

    /// A client of a replica that is ready appends a message of about this size.
    pub(crate) fn append(&mut self, seat: usize, log: &'static str, size: usize) {
        self.messages += 1;
        let message = format!("{}:{}", self.messages, "x".repeat(size));
        let Seat { replica: Some(replica), asked, .. } = &mut self.seats[seat] else { return };
        let command = Command::Append(Append::record(log, message.as_bytes()));
        if replica.is_ready()
            && replica.propose(self.now_ns, self.messages, &command.into()).is_ok()
        {
            asked.insert(self.messages, (log, message));
        }
        self.follow(seat);
    }

    /// Raises the counter by one, unless somebody else does so first.
    fn raise(&mut self, seat: usize) {
        self.messages += 1;
        let (now_ns, token) = (self.now_ns, self.messages);
        let Seat { replica: Some(replica), raises, .. } = &mut self.seats[seat] else { return };
        let (version, value) = count(replica.engine());
        let next = (value + 1).to_le_bytes();
        let mut batch = WriteBatch::from(Command::Set { name: COUNTER, value: Some(&next) });
        batch.require(COUNTER, version);
        if replica.is_ready() && replica.propose(now_ns, token, &batch).is_ok() {
            raises.insert(token, value + 1);
        }
        self.follow(seat);
    }

    /// A client wants to know all that was there when it asked.
    fn ask_for_all(&mut self, seat: usize) {
        let now_ns = self.now_ns;
        let Seat { replica: Some(replica), reader_since_ns: since @ None, .. } =
            &mut self.seats[seat]
        else {
            return;
        };
        *since = Some(now_ns);
        replica.read_barrier(now_ns, READER);
        self.follow(seat);
    }

    /// A replica has to know what was acknowledged by then.
    pub(super) fn must_know(&mut self, seat: usize, by_ns: u64) {
        let Some(replica) = &self.seats[seat].replica else { return };
        for (log, ends) in &self.ends {
            let by_then = ends.partition_point(|(at_ns, _)| *at_ns <= by_ns);
            let Some((_, last)) = ends[..by_then].last() else { continue };
            let known = replica.engine().bounds(log).map_or(0, |bounds| bounds.high_watermark);
            if known <= *last {
                let missing = format!("replica {seat} has {log} to {known}, and takes it for all");
                self.contradiction = Some(format!("{missing}: {last} was acknowledged"));
            }
        }
    }

    /// Logs that come and go, with which all replicas must keep count of the others in the same way.
    fn pass_through(&mut self, seat: usize) {
        let (now_ns, name) = (self.now_ns, format!("passing {}", self.rng.u8(..6)));
        let Some(replica) = &mut self.seats[seat].replica else { return };
        let command = if self.rng.bool() {
            Command::Append(Append::record(&name, &[7; 400]))
        } else {
            Command::Drop { log: &name }
        };
        replica.propose(now_ns, NOBODY, &command.into()).ok();
        self.follow(seat);
    }

    fn cut(&mut self, seat: usize, log: &'static str) {
        let (now_ns, rng) = (self.now_ns, &mut self.rng);
        let Some(replica) = &mut self.seats[seat].replica else { return };
        let before = replica.engine().bounds(log).map_or(0, |log| rng.u64(..=log.high_watermark));
        let most = self.cut.entry(log).or_default();
        *most = before.max(*most);
        replica.propose(now_ns, NOBODY, &Command::Cut { log, before }.into()).ok();
        self.follow(seat);
    }

    /// Does the next piece of work on segments; false if there was none.
    pub(crate) fn keep_up(&mut self, seat: usize) -> bool {
        let replica = self.seats[seat].replica.as_mut().unwrap();
        let Some(kept) = replica.next_rewrite().and_then(|upkeep| upkeep.run().unwrap()) else {
            return false;
        };
        replica.finish_rewrite(self.now_ns, kept);
        self.follow(seat);
        true
    }

    /// Removes the records of a log before an offset.
    pub(crate) fn cut_before(&mut self, seat: usize, log: &'static str, before: Offset) {
        self.propose(seat, Command::Cut { log, before });
    }

    pub(crate) fn propose(&mut self, seat: usize, command: Command<'_>) {
        let replica = self.seats[seat].replica.as_mut().unwrap();
        replica.propose(self.now_ns, NOBODY, &command.into()).unwrap();
        self.follow(seat);
    }

    /// Makes segments fewer, and removes what nobody needs.
    pub(crate) fn clean_up(&mut self, seat: usize) {
        let now_ns = self.now_ns;
        let Seat { replica: Some(replica), upkeep, .. } = &mut self.seats[seat] else { return };
        // It was begun the last time.
        if let Some(kept) = upkeep.take().and_then(|upkeep| upkeep.run().ok().flatten()) {
            replica.finish_rewrite(now_ns, kept);
        }
        *upkeep = replica.next_rewrite();
        // Who was halted may not know yet what is needed.
        replica.read_barrier(now_ns, CLEANS_UP);
        self.seats[seat].old = self.store.old(self.grace_ns);
        self.follow(seat);
    }

    fn read(&mut self, seat: usize, log: &'static str) {
        let Some(replica) = &self.seats[seat].replica else { return };
        let known_ns = replica.known_at_ns();
        if replica.is_ready() {
            self.must_know(seat, known_ns);
        }
        let Some(replica) = &self.seats[seat].replica else { return };
        let Some(bounds) = replica.engine().bounds(log) else { return };
        let began = self.seats[seat].starts.insert(log, bounds.start_offset);
        if began > Some(bounds.start_offset) {
            self.contradiction = Some(format!("{log} began at {began:?}, and is back: {bounds:?}"));
        }
        let Some(replica) = &self.seats[seat].replica else { return };
        let from = self.rng.u64(..=bounds.high_watermark);
        let read = replica.engine().read(log, from, 50_000, &mut Budget::new(50_000, 0));
        let records = match read.map(straum_engine::Read::fetch) {
            Some(Ok(records)) => records,
            Some(Err(error)) => return self.cannot_read(log, from, &error),
            None => return,
        };
        for record in &records {
            let message = String::from_utf8(record.bytes.to_vec()).unwrap();
            let offset = compaction::offset(&record);
            let before = self.seen.insert((log, offset), message.clone());
            if before.as_ref().is_some_and(|before| *before != message) {
                self.contradiction = Some(format!("{log} {offset} was {before:?}, is {message}"));
            }
        }
    }

    /// A read may fail, also because this replica has not heard yet where the records are now. But nothing is told of before it
    /// is there, and it is what was written.
    fn cannot_read(&mut self, log: &'static str, from: Offset, error: &ReadError) {
        let is_lost = match error {
            ReadError::Io { file, error } => {
                let was_there = |place| self.store.contents().removed.contains(&place);
                let is_missing = error.kind() == std::io::ErrorKind::NotFound;
                is_missing
                    && file.starts_with("data/")
                    && !StorePlace::of_name(file).is_some_and(was_there)
            }
            _ => true,
        };
        if is_lost && self.cut.get(log).is_none_or(|before| from >= *before) {
            self.contradiction = Some(format!("{log} {from}: {error}"));
        }
    }
}
