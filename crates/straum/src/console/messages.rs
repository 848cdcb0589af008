//! The messages of a topic: a search that goes on piece by piece, from the newest ones back, or from a place on. Each answer takes half a
//! second or so. The page asks on, from where the last answer has ended: so nothing goes on here when nobody looks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;
use std::vec::IntoIter;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::console::ask::{Guest, Problem};
use crate::console::offsets::{Place, find, partitions, sum};
use crate::console::records::{End, Filter, Found, MESSAGES, Reader};

/// The size of a read after which the next one need not be longer, in bytes.
const ENOUGH_BYTES: usize = 1024 * 1024;

/// The first step back from the end, in offsets.
const STEP: i64 = 50;

/// An answer begins no other read after this time.
const PATIENCE: Duration = Duration::from_millis(400);

/// The largest number of partitions that are read at once.
const AT_ONCE: usize = 8;

/// The size that is shown of a key or value in a list, and of a single message, in bytes.
const PREVIEW_BYTES: usize = 4 * 1024;
const WHOLE_BYTES: usize = 1024 * 1024;

#[derive(Deserialize)]
pub(super) struct Search {
    topic: String,
    partition: Option<i32>,
    key: Option<String>,
    text: Option<String>,
    /// The place where it begins; none for the newest messages first.
    from: Option<Place>,
    /// The place where it ends; none for the end of what can be read.
    until: Option<Place>,
    /// Where it goes on, as the last answer said.
    ways: Option<Vec<Way>>,
}

#[derive(Deserialize)]
pub(super) struct One {
    topic: String,
    partition: i32,
    offset: i64,
}

/// The part of a partition that a search has not seen yet, and how long it was.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Way {
    partition: i32,
    start: i64,
    end: i64,
    all: i64,
}

impl Way {
    fn is_left(&self) -> bool {
        self.start < self.end
    }

    /// The number of offsets that are left.
    fn left(&self) -> i64 {
        self.end.saturating_sub(self.start).max(0)
    }

    /// The same as a share, in thousandths.
    fn share_left(&self) -> i64 {
        self.left().saturating_mul(1_000) / self.all.max(1)
    }
}

/// Begins or goes on with a search.
pub(super) async fn search(guest: &Guest, asked: Search) -> Result<Value, Problem> {
    let Search { topic, partition, key, text, from, until, ways } = asked;
    let mut ways = match ways {
        Some(ways) => ways,
        None => begin(guest, &topic, partition, (from.unwrap_or(Place::Earliest), until)).await?,
    };
    let filter = Arc::new(Filter::new(key.filter(|key| !key.is_empty()), text.as_deref())?);
    let reader = Reader { guest: guest.clone(), topic, filter, shown_bytes: PREVIEW_BYTES };
    let found = match from {
        Some(_) => forwards(&reader, &mut ways).await?,
        None => backwards(&reader, &mut ways).await?,
    };
    let (left, all) = (sum(ways.iter().map(Way::left)), sum(ways.iter().map(|way| way.all)));
    let messages: Vec<_> = found.into_iter().map(|message| message.shown).collect();
    Ok(json!({ "messages": messages, "ways": ways, "left": left, "all": all }))
}

/// The ways through a topic's partitions from one place to another.
async fn begin(
    guest: &Guest,
    topic: &str,
    partition: Option<i32>,
    (from, until): (Place, Option<Place>),
) -> Result<Vec<Way>, Problem> {
    let mut all = partitions(guest, topic).await?;
    all.retain(|(_, index)| partition.is_none_or(|wanted| wanted == *index));
    let starts = find(guest, &all, from).await?;
    let mut ends = find(guest, &all, Place::Stable).await?;
    if let Some(until) = until {
        for (partition, until) in find(guest, &all, until).await? {
            ends.entry(partition).and_modify(|end| *end = until.min(*end));
        }
    }
    let way = |(known, start): (&(String, i32), &i64)| {
        let end = ends.get(known).copied().unwrap_or(*start);
        Way { partition: known.1, start: *start, end, all: end.saturating_sub(*start).max(0) }
    };
    Ok(starts.iter().map(way).collect())
}

/// The next messages, the oldest first.
async fn forwards(reader: &Reader, ways: &mut [Way]) -> Result<Vec<Found>, Problem> {
    let deadline = Instant::now() + PATIENCE;
    let mut found: BTreeMap<i32, Vec<Found>> = BTreeMap::new();
    while Instant::now() < deadline {
        // Of all partitions the same share, so that messages of one time come together.
        let is_full = |way: &Way| found.get(&way.partition).is_some_and(|it| it.len() >= MESSAGES);
        let left = ways.iter_mut().filter(|way| way.is_left() && !is_full(way));
        let Some(way) = left.max_by_key(|way| way.share_left()) else { break };
        let piece = reader.read(way.partition, way.start..way.end, End::First).await?;
        way.start = if piece.next > way.start { piece.next } else { way.end };
        found.entry(way.partition).or_default().extend(piece.found);
    }
    let (merged, left) = merge(found.into_values().collect(), |message| message.time_ms);
    for message in left {
        if let Some(way) = ways.iter_mut().find(|way| way.partition == message.partition) {
            way.start = message.offset;
        }
    }
    Ok(merged)
}

/// The next messages, the newest first.
async fn backwards(reader: &Reader, ways: &mut [Way]) -> Result<Vec<Found>, Problem> {
    let deadline = Instant::now() + PATIENCE;
    let reads = ways.iter().copied().map(|way| last(reader, way, deadline));
    let read: Vec<_> = stream::iter(reads).buffered(AT_ONCE).try_collect().await?;
    let (ends, found): (Vec<_>, Vec<_>) = read.into_iter().unzip();
    let (merged, left) = merge(found, |message| Reverse(message.time_ms));
    for (way, end) in ways.iter_mut().zip(ends) {
        let left = left.iter().find(|message| message.partition == way.partition);
        way.end = left.map_or(end, |message| message.offset + 1);
    }
    Ok(merged)
}

/// The last messages of a way, the newest first, and the offset up to which it is left. Nobody knows how many records there are between
/// two offsets, nor how large they are. So each step back is as long as the last one lets expect.
async fn last(reader: &Reader, way: Way, deadline: Instant) -> Result<(i64, Vec<Found>), Problem> {
    let (mut found, mut end, mut step) = (Vec::new(), way.end, STEP);
    let is_begun = |end, step| end == way.end && step < STEP; // Else it might never get on.
    while found.len() < MESSAGES
        && end > way.start
        && (is_begun(end, step) || Instant::now() < deadline)
    {
        let start = end.saturating_sub(step).max(way.start);
        let piece = reader.read(way.partition, start..end, End::Last).await?;
        if piece.next < end && step > 1 {
            step = (piece.next.saturating_sub(start) / 2).clamp(1, step / 2); // It has more than is read at once.
            continue;
        }
        if piece.bytes < ENOUGH_BYTES {
            step = step.saturating_mul(4);
        }
        // There may be more than were found, but only before them.
        let is_full = piece.found.len() == MESSAGES;
        end = piece.found.front().filter(|_| is_full).map_or(start, |first| first.offset);
        found.extend(piece.found.into_iter().rev());
    }
    Ok((end, found))
}

/// A message with all that a page can show.
pub(super) async fn one(guest: &Guest, asked: One) -> Result<Value, Problem> {
    let One { topic, partition, offset } = asked;
    let (guest, filter) = (guest.clone(), Arc::default());
    let reader = Reader { guest, topic, filter, shown_bytes: WHOLE_BYTES };
    let piece = reader.read(partition, offset..offset.saturating_add(1), End::First).await?;
    let gone = || Problem::wrong("This message is not there any more.");
    Ok(piece.found.into_iter().next().ok_or_else(gone)?.shown)
}

/// Puts the messages of partitions together by an order, as many as an answer has. Those of one partition stay in theirs. Returns also
/// the next message of each partition that has more.
fn merge<T: Ord>(
    partitions: Vec<Vec<Found>>,
    order: impl Fn(&Found) -> T,
) -> (Vec<Found>, Vec<Found>) {
    let all = partitions.into_iter().map(|messages| messages.into_iter().peekable());
    let mut all: Vec<Peekable<IntoIter<Found>>> = all.collect();
    let mut merged = Vec::new();
    while merged.len() < MESSAGES {
        let next = all.iter_mut().filter_map(|messages| Some((order(messages.peek()?), messages)));
        let next =
            next.min_by(|one, other| one.0.cmp(&other.0)).and_then(|(_, messages)| messages.next());
        let Some(next) = next else { break };
        merged.push(next);
    }
    (merged, all.into_iter().filter_map(|mut messages| messages.next()).collect())
}
