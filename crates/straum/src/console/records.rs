//! The records of one partition, as people read them. Each read takes some MB at most, and looks into them on a thread for such work.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use regex::bytes::{Regex, RegexBuilder};
use serde_json::{Value, json};
use straum_engine::{AbortedTransaction, Record};

use crate::api::call::CloseConnection;
use crate::broker::handle::run_blocking;
use crate::cleaner::compaction::aborted::Aborted;
use crate::console::ask::{Guest, Problem, check};
use crate::console::offsets::{READ_COMMITTED, topic_name};
use crate::protocol::batch::{fetched, is_control, read_header};
use crate::protocol::content::Content;
use crate::protocol::records::{Records, decompress};

/// The largest number of messages that are found at once.
pub(super) const MESSAGES: usize = 50;

/// The size of a read, in bytes, but for its first batch.
const READ_BYTES: i32 = 4 * 1024 * 1024;

/// The size of what is decompressed for a read, in bytes, but for the last batch.
const MAX_UNPACKED_BYTES: usize = 32 * 1024 * 1024;

/// The largest number of headers that are shown of a message.
const MAX_HEADERS: usize = 100;

/// The size that is shown of binary data, in bytes.
const MAX_HEX_BYTES: usize = 256;

/// The records that are looked for.
#[derive(Debug, Default)]
pub(super) struct Filter {
    key: Option<Vec<u8>>,
    text: Option<Regex>,
}

impl Filter {
    /// Records with this key, and with this text in the key, the value or a header, in capitals or not.
    pub(super) fn new(key: Option<String>, text: Option<&str>) -> Result<Self, Problem> {
        let text = text.filter(|text| !text.is_empty()).map(|text| {
            let pattern = RegexBuilder::new(&regex::escape(text))
                .unicode(false)
                .case_insensitive(true)
                .build();
            pattern.map_err(|_| Problem::wrong("The text to look for is too long."))
        });
        Ok(Self { key: key.map(String::into_bytes), text: text.transpose()? })
    }

    fn takes(&self, content: &Content<'_>) -> bool {
        let has_text = |text: &Regex| {
            let headers = content.headers.clone().flat_map(|(name, value)| [Some(name), value]);
            let all = [content.key, content.value].into_iter().chain(headers);
            all.flatten().any(|bytes| text.is_match(bytes))
        };
        self.key.as_deref().is_none_or(|key| content.key == Some(key))
            && self.text.as_ref().is_none_or(has_text)
    }
}

/// A record for the page.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) time_ms: i64,
    pub(super) shown: Value,
}

/// The records that a read has found, and the offset after all that it has seen.
#[derive(Default)]
pub(super) struct Piece {
    pub(super) found: VecDeque<Found>,
    pub(super) next: i64,
    /// The size of what it has seen, as it was read and decompressed.
    pub(super) bytes: usize,
    unpacked_bytes: usize,
}

/// The end of a read at which records are wanted, if there are too many.
#[derive(Clone, Copy, Debug)]
pub(super) enum End {
    First,
    Last,
}

/// A way to read a topic.
pub(super) struct Reader {
    pub(super) guest: Guest,
    pub(super) topic: String,
    pub(super) filter: Arc<Filter>,
    /// The size that is shown of a text, in bytes.
    pub(super) shown_bytes: usize,
}

impl Reader {
    /// Reads some records of a partition, and finds up to [`MESSAGES`]: the first ones, or the last ones. Those of open and aborted
    /// transactions are left out.
    pub(super) async fn read(
        &self,
        partition: i32,
        wanted: Range<i64>,
        end: End,
    ) -> Result<Piece, Problem> {
        let place = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(wanted.start)
            .with_partition_max_bytes(READ_BYTES);
        let topic = FetchTopic::default().with_topic(topic_name(&self.topic));
        let request = FetchRequest::default()
            .with_max_bytes(READ_BYTES)
            .with_isolation_level(READ_COMMITTED)
            .with_topics(vec![topic.with_partitions(vec![place])]);
        let mut response = self.guest.ask(12, &request).await?;
        check(response.error_code)?;
        let topic = response.responses.pop();
        let Some(answer) = topic.and_then(|mut topic| topic.partitions.pop()) else {
            return Ok(Piece { next: wanted.end, ..Piece::default() });
        };
        if answer.error_code == ResponseError::OffsetOutOfRange.code() {
            // Its records were just removed.
            let next = answer.log_start_offset.max(wanted.start);
            return Ok(Piece { next, ..Piece::default() });
        }
        check(answer.error_code)?;
        let aborted = answer.aborted_transactions.unwrap_or_default().into_iter().map(|it| {
            let (producer, first_offset) =
                (it.producer_id.cast_unsigned(), it.first_offset.cast_unsigned());
            AbortedTransaction { producer, first_offset }
        });
        let (aborted, bytes) =
            (Aborted::new(aborted.collect()), answer.records.unwrap_or_default());
        let asked = Arc::new(()); // Goes when the visitor does.
        let look = Look {
            filter: Arc::clone(&self.filter),
            shown_bytes: self.shown_bytes,
            partition,
            wanted,
            end,
            asked: Arc::downgrade(&asked),
        };
        let permit = Arc::clone(&self.guest.server.limits.scan_permits).acquire_owned().await;
        let work = move || {
            let _permit = permit; // Until the end of the work, even if nobody waits for it.
            look.at(&bytes, aborted)
        };
        Ok(run_blocking(work).await.map_err(CloseConnection::from)?)
    }
}

/// A look for records in what was read of a partition.
struct Look {
    filter: Arc<Filter>,
    shown_bytes: usize,
    partition: i32,
    wanted: Range<i64>,
    end: End,
    /// Is gone when nobody waits for the records.
    asked: Weak<()>,
}

impl Look {
    fn at(&self, bytes: &[u8], mut aborted: Aborted) -> Piece {
        let mut piece = Piece { next: self.wanted.start, ..Piece::default() };
        for (offsets, bytes) in fetched(bytes) {
            if offsets.start.cast_signed() >= self.wanted.end {
                piece.next = piece.next.max(self.wanted.end);
                break;
            }
            if piece.unpacked_bytes >= MAX_UNPACKED_BYTES {
                break;
            }
            piece.bytes += bytes.len();
            let count = u32::try_from(offsets.end - offsets.start).unwrap_or(u32::MAX);
            let is_aborted =
                aborted.has(&Record { offset: offsets.start, count, time_ms: 0, bytes });
            if !is_aborted
                && !is_control(bytes)
                && !self.look_into((offsets.start, bytes), &mut piece)
            {
                break;
            }
            piece.next = offsets.end.cast_signed().max(piece.next);
        }
        piece
    }

    /// Looks into a batch. Returns false if there are enough records, or nobody waits for them.
    fn look_into(&self, (base, batch): (u64, &[u8]), piece: &mut Piece) -> bool {
        let Some(header) = read_header(batch) else { return true };
        let Ok(body) = decompress(&header, batch) else { return true };
        piece.unpacked_bytes += body.len();
        let producer = header.producer.map(|producer| producer.id);
        for record in Records::new(header, &body) {
            if self.asked.strong_count() == 0 {
                return false;
            }
            let offset = (base + u64::from(record.delta)).cast_signed();
            let content = Content::read(record.content).filter(|_| self.wanted.contains(&offset));
            let Some(content) = content.filter(|content| self.filter.takes(content)) else {
                continue;
            };
            let shown = self.shown(content, (offset, record.time_ms), producer);
            let partition = self.partition;
            piece.found.push_back(Found { partition, offset, time_ms: record.time_ms, shown });
            match self.end {
                End::First if piece.found.len() == MESSAGES => {
                    piece.next = offset + 1;
                    return false;
                }
                End::Last if piece.found.len() > MESSAGES => _ = piece.found.pop_front(),
                _ => {}
            }
        }
        true
    }

    /// A record for the page. All headers together are shown up to the size that is shown of a value.
    fn shown(
        &self,
        content: Content<'_>,
        (offset, time_ms): (i64, i64),
        producer: Option<u64>,
    ) -> Value {
        let whole = |bytes: Option<&[u8]>| bytes.map(|bytes| text(bytes, self.shown_bytes));
        let mut left = self.shown_bytes;
        let mut part = |bytes: &[u8]| {
            let shown = text(bytes, left);
            left = left.saturating_sub(bytes.len());
            shown
        };
        let mut rest = content.headers;
        let headers = rest.by_ref().take(MAX_HEADERS);
        let headers: Vec<_> =
            headers.map(|(name, value)| json!([part(name), value.map(&mut part)])).collect();
        json!({
            "partition": self.partition, "offset": offset, "time": time_ms, "producer": producer,
            "key": whole(content.key), "value": whole(content.value), "headers": headers, "moreHeaders": rest.count(),
        })
    }
}

/// Bytes for the page: as text if they are one, else in hexadecimal. `size` is that of all bytes, of which the first are shown.
fn text(bytes: &[u8], most: usize) -> Value {
    let shown = &bytes[..bytes.len().min(most)];
    let text = match str::from_utf8(shown) {
        Ok(text) => Some(text),
        // A letter may be cut in two.
        Err(error) if error.error_len().is_none() && shown.len() < bytes.len() => {
            str::from_utf8(&shown[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let is_binary = |letter: char| letter.is_control() && !"\n\r\t".contains(letter);
    if let Some(text) = text.filter(|text| !text.contains(is_binary)) {
        return json!({ "size": bytes.len(), "text": text });
    }
    let digits = shown.iter().take(MAX_HEX_BYTES).map(|byte| format!("{byte:02x}"));
    json!({ "size": bytes.len(), "hex": digits.collect::<String>() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::batch::{Header, NO_RECORDS, new_header, put_prefix, with_records};
    use crate::protocol::content::content_bytes;
    use crate::protocol::records::put_record;

    /// Batches of one record each, as a response has them.
    fn response(values: &[&[u8]]) -> Vec<u8> {
        let mut all = Vec::new();
        for (offset, value) in (0..).zip(values) {
            let mut record = Vec::new();
            put_record(0, 0, &content_bytes(None, Some(value), &[]), &mut record);
            let header = new_header(&Header { count: 1, ..NO_RECORDS }, 0);
            let batch = with_records(&header, 0, &record).unwrap();
            let rest = put_prefix(&batch, offset, &mut all).to_vec();
            all.extend(rest);
        }
        all
    }

    fn look(asked: &Arc<()>) -> Look {
        Look {
            filter: Arc::default(),
            shown_bytes: 1,
            partition: 0,
            wanted: 0..9,
            end: End::Last,
            asked: Arc::downgrade(asked),
        }
    }

    #[test]
    fn a_look_ends_when_it_has_decompressed_much_and_when_nobody_waits_for_it() {
        let large = vec![0; MAX_UNPACKED_BYTES / 2];
        let bytes = response(&[&large, &large, &large]);
        let (asked, none) = (Arc::new(()), || Aborted::new(Vec::new()));
        assert_eq!(look(&asked).at(&bytes, none()).next, 2);
        let abandoned = look(&Arc::new(()));
        assert_eq!(abandoned.at(&bytes, none()).next, 0);
    }
}
