//! Requests on their way to a batch. They are gathered for a while. If they are large, their records are put into one
//! object for all logs first. Several objects may be on their way, and their requests become batches in the order in
//! which they came.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Token;
use super::own_batch::OwnCommands;
use crate::command::bytes::put_command;
use crate::command::write_batch::{DecodedBatch, WriteBatch, put_conditions};
use crate::command::{Append, Command, RecordReference};
use crate::errors::Refused;
use crate::objects::RecordPlace;
use crate::objects::place::StorePlace;

/// The largest size of requests that go into the journal as they are, in bytes: that saves a round trip and an object.
const SMALL_BYTES: usize = 64 * 1024;

/// The smallest record that goes into an object, in bytes: a reference to a smaller one would be as long.
const LEAST_REFERRED_BYTES: usize = 256;

/// The size of requests at which an object is closed, in bytes.
const OBJECT_BYTES: usize = 4 << 20;

/// After an entry of several replicas, the next one comes when all have gathered for the same time. They end this part of it earlier, so
/// that their requests are there in time.
const PART_FOR_WAY: u64 = 8;

/// The largest number of objects on their way.
const MOST_UPLOADS: usize = 16;

/// The largest size of all requests on their way, in bytes, unless there is only one.
const HELD_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct RequestBuffer {
    instance: u64,
    /// The time for which requests are gathered under load, in nanoseconds. After a pause they go at once.
    linger_ns: u64,
    open: RequestGroup,
    closed_at_ns: Option<u64>,
    /// The time of the last entry with requests of another replica. All hear of it at about the same moment.
    shared_at_ns: Option<u64>,
    /// The groups whose objects are on their way, or that wait for earlier ones.
    closed: VecDeque<RequestGroup>,
    /// The number of objects so far.
    objects: u64,
    /// The size of all requests here, as they came, in bytes.
    held_bytes: usize,
}

/// Requests that become one batch together.
#[derive(Debug, Default)]
struct RequestGroup {
    /// The time of the first request.
    since_ns: u64,
    /// The tokens, each with its number of commands.
    tokens: Vec<(Token, usize)>,
    payload: Vec<u8>,
    /// The size of the requests before their records were put into an object, in bytes.
    came_bytes: usize,
    /// The number of the object with its records, while that is on its way.
    object: Option<u64>,
}

impl RequestBuffer {
    pub(super) fn new(instance: u64, linger_ns: u64) -> Self {
        Self {
            instance,
            linger_ns,
            open: RequestGroup::default(),
            closed_at_ns: None,
            shared_at_ns: None,
            closed: VecDeque::new(),
            objects: 0,
            held_bytes: 0,
        }
    }

    /// # Errors
    /// [`Refused::Full`] if too much is on its way already.
    pub(super) fn push(
        &mut self,
        now_ns: u64,
        token: Token,
        batch: &WriteBatch,
    ) -> Result<(), Refused> {
        if self.held_bytes >= HELD_BYTES {
            return Err(Refused::Full("too many requests wait for the store".into()));
        }
        if self.open.tokens.is_empty() {
            self.open.since_ns = now_ns;
        }
        let before_bytes = self.open.payload.len();
        batch.encode(&mut self.open.payload);
        self.held_bytes += self.open.payload.len() - before_bytes;
        self.open.tokens.push((token, batch.len()));
        Ok(())
    }

    pub(super) fn is_there(&mut self, object: u64) {
        for group in &mut self.closed {
            group.object.take_if(|its| *its == object);
        }
    }

    /// The time at which the gathered requests go on, if nothing happens before.
    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        let is_waiting = !self.open.tokens.is_empty() && self.has_room();
        is_waiting.then(|| {
            let own_ns = self.closed_at_ns.map_or(0, |at_ns| at_ns + self.linger_ns);
            if self.open.payload.len() > SMALL_BYTES {
                return own_ns;
            }
            // So the small requests of all replicas are in one entry, and none waits for much longer.
            let latest_ns = self.open.since_ns + self.linger_ns * 3 / 2;
            own_ns.max(self.all_at_ns().min(latest_ns))
        })
    }

    /// The time until which all replicas gather, if the last entry had requests of several.
    fn all_at_ns(&self) -> u64 {
        self.shared_at_ns.map_or(0, |at_ns| at_ns + self.linger_ns - self.way_ns())
    }

    fn way_ns(&self) -> u64 {
        self.linger_ns / PART_FOR_WAY
    }

    /// The time from one entry to the next under load.
    pub(super) fn round_ns(&self) -> u64 {
        self.linger_ns
    }

    /// Notes an entry with requests of another replica.
    pub(super) fn shared(&mut self, now_ns: u64) {
        self.shared_at_ns = Some(now_ns);
    }

    /// The earliest time for the next entry, so that it has what all replicas have gathered.
    pub(super) fn entry_at_ns(&self, now_ns: u64) -> u64 {
        let (all_at_ns, way_ns) = (self.all_at_ns(), self.way_ns());
        if now_ns + way_ns < all_at_ns { 0 } else { all_at_ns + way_ns }
    }

    fn has_room(&self) -> bool {
        self.closed.iter().filter(|group| group.object.is_some()).count() < MOST_UPLOADS
    }

    /// Passes on the requests that are due.
    pub(super) fn flush_due(
        &mut self,
        now_ns: u64,
        own: &mut OwnCommands,
        slot: impl Fn(&str) -> u32,
        mut put: impl FnMut(StorePlace, Arc<[u8]>),
    ) {
        let is_full = self.open.payload.len() >= OBJECT_BYTES && self.has_room();
        if is_full || self.wake_at_ns().is_some_and(|at_ns| at_ns <= now_ns) {
            self.closed_at_ns = Some(now_ns);
            let mut group = std::mem::take(&mut self.open);
            group.came_bytes = group.payload.len();
            if group.came_bytes > SMALL_BYTES {
                self.put_records_aside(&mut group, slot, &mut put);
            }
            self.closed.push_back(group);
        }
        while own.wants_more()
            && let Some(group) = self.closed.pop_front_if(|group| group.object.is_none())
        {
            self.held_bytes -= group.came_bytes;
            own.push_all(group.tokens, group.payload);
        }
        let closed_bytes = || self.closed.iter().map(|group| group.came_bytes).sum::<usize>();
        debug_assert_eq!(self.held_bytes, self.open.payload.len() + closed_bytes());
    }

    /// Puts the records into an object, those of each log together, in the order of slots. References take their place
    /// in the commands.
    fn put_records_aside(
        &mut self,
        group: &mut RequestGroup,
        slot: impl Fn(&str) -> u32,
        put: &mut impl FnMut(StorePlace, Arc<[u8]>),
    ) {
        let payload = std::mem::take(&mut group.payload);
        let batches: Vec<_> = DecodedBatch::all(&payload).collect();
        let commands: Vec<_> = batches.iter().flat_map(|batch| &batch.commands).collect();
        let mut aside: Vec<_> = (0..commands.len())
            .filter_map(|index| match commands[index] {
                Command::Append(append) if append.record.len() >= LEAST_REFERRED_BYTES => {
                    Some((slot(append.log), append.log, index, append))
                }
                _ => None,
            })
            .collect();
        if aside.is_empty() {
            group.payload = payload;
            return;
        }
        aside.sort_by_key(|(slot, log, index, _)| (*slot, *log, *index));
        let number = self.objects + 1;
        let mut object = Vec::with_capacity(payload.len());
        let mut places = vec![None; commands.len()];
        for (_, _, index, append) in &aside {
            let place = RecordPlace::of(self.instance, number, object.len() as u64, append.record);
            places[*index] = Some(place);
            object.extend_from_slice(append.record);
        }
        let mut places = places.into_iter();
        for DecodedBatch { conditions, commands } in &batches {
            put_conditions(conditions, commands.len(), &mut group.payload);
            for command in commands {
                match (command, places.next().flatten()) {
                    (Command::Append(append), Some(place)) => {
                        refer(append, &place, &mut group.payload);
                    }
                    _ => put_command(command, &mut group.payload),
                }
            }
        }
        self.objects = number;
        group.object = Some(number);
        let place = StorePlace::Data { instance: self.instance, number };
        put(place, Arc::from(object));
    }
}

/// Writes the command that appends a record by its place in an object.
#[expect(clippy::expect_used, reason = "commands are checked on submission")]
fn refer(append: &Append<'_>, place: &RecordPlace, payload: &mut Vec<u8>) {
    let mut where_it_lies = Vec::new();
    place.put(&mut where_it_lies);
    let size_bytes = u32::try_from(append.record.len()).expect("a record has at most 1 GiB");
    let append = Append { record: &where_it_lies, ..*append };
    put_command(&Command::AppendReference(RecordReference { append, size_bytes }), payload);
}
