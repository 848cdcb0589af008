//! `straum topic produce`: produces a record for each line of stdin.

use std::io::{self, BufRead, BufReader, Read, Write};

use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use straum_client::Client;
use straum_client::producer::{NewRecord, Producer};
use straum_protocol::record_content::RecordHeader;

use super::output::{Output, count, is_interactive};
use super::{AdminError, Result, values};
use crate::cli::json_record::{InvalidJsonRecord, JsonRecord};

/// The amount of input that is produced at a time if it is available at once, in bytes.
const CHUNK_BYTES: usize = 1024 * 1024;

/// The maximum length of a line, in bytes. It is Kafka's limit for a whole request.
const MAX_LINE_BYTES: u64 = 100 * 1024 * 1024;

/// The arguments of `straum topic produce`.
#[derive(Debug, clap::Args)]
pub struct ProduceArgs {
    /// The topic, which must exist.
    topic: String,

    /// The partition. By default it is chosen by key, as Kafka's Java producer does.
    #[arg(short, long, value_name = "N")]
    partition: Option<i32>,

    /// The key of all records.
    #[arg(short, long, conflicts_with = "key_separator")]
    key: Option<String>,

    /// Split each line into key and value at the first occurrence of this text.
    #[arg(short = 'K', long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,

    /// A header for all records. May be repeated.
    #[arg(short = 'H', long, value_name = "NAME=VALUE", value_parser = values::assignment)]
    header: Vec<(String, String)>,

    /// Send empty values as null, which deletes their keys from a compacted topic.
    #[arg(long)]
    tombstones: bool,

    /// Read each line as a JSON object with a key, a value, headers and a partition, as `straum
    /// topic consume --json --raw` and `straum storage dump --records` print it. The records get
    /// new timestamps.
    #[arg(long, conflicts_with_all = ["key", "key_separator", "header", "tombstones"])]
    json_input: bool,
}

/// What is wrong with a line of input. Each message continues a sentence such as "line 3 …".
#[derive(Debug, thiserror::Error)]
enum InvalidLine {
    #[error("is longer than 100 MiB")]
    TooLong,
    #[error("has no key separator")]
    MissingKeySeparator,
    #[error("names partition {0}, which does not exist")]
    UnknownPartition(i32),
    #[error(transparent)]
    Json(#[from] InvalidJsonRecord),
}

impl ProduceArgs {
    pub(super) async fn run(self, client: &Client, output: &Output) -> Result {
        let topic = match client.describe_topic(&self.topic).await {
            Err(error) if error.is_not_found() => {
                let advice = format!("Create it with `straum topic create {}`", self.topic);
                return Err(AdminError::from(error).with_note(advice));
            }
            topic => topic?,
        };
        let mut producer = match Producer::new(client, &topic, self.partition).await {
            Err(error) if error.is_denied() => {
                return Err(
                    AdminError::from(error).with_note("Producing needs the Write permission")
                );
            }
            producer => producer?,
        };
        if is_interactive() {
            writeln!(io::stderr(), "Type one record per line. Press Ctrl-D to finish.")?;
        }
        let result = self.produce_lines(&mut producer).await;
        let topic = &self.topic;
        let records = producer.acknowledged();
        result.map_err(|error| {
            error.with_note(format!("Acknowledged: {}", count(records, "record")))
        })?;
        let sentence = format!("Produced {} to topic {topic:?}.", count(records, "record"));
        output.report(&json!({ "topic": topic, "records": records }), [sentence])
    }

    async fn produce_lines(&self, producer: &mut Producer) -> Result {
        let headers =
            self.header.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        let headers: Vec<_> = headers.collect();
        let mut input = BufReader::with_capacity(CHUNK_BYTES, io::stdin().lock());
        let mut line = Vec::new();
        for number in 1_u64.. {
            // Without a whole line in the buffer, the next read may block. Send the records first.
            if !input.buffer().contains(&b'\n') {
                producer.flush().await?;
            }
            line.clear();
            if input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
                break;
            }
            if let Err(problem) = self.push_line(&line, &headers, producer) {
                producer.flush().await?;
                return Err(AdminError::Failed(format!("line {number} {problem}")));
            }
        }
        Ok(())
    }

    /// Buffers the record in a line.
    fn push_line(
        &self,
        line: &[u8],
        headers: &[RecordHeader<'_>],
        producer: &mut Producer,
    ) -> std::result::Result<(), InvalidLine> {
        if line.len() as u64 == MAX_LINE_BYTES {
            return Err(InvalidLine::TooLong);
        }
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
        if !self.json_input {
            producer.push(NewRecord { headers, ..self.parse_text(line)? });
            return Ok(());
        }

        let parsed = JsonRecord::parse(line)?;
        let headers =
            parsed.headers.iter().map(|header| (&header.key[..], header.value.as_deref()));
        let headers = &headers.collect::<Vec<_>>();
        let record =
            NewRecord { key: parsed.key.as_deref(), value: parsed.value.as_deref(), headers };
        match parsed.partition.filter(|_| self.partition.is_none()) {
            None => producer.push(record),
            Some(partition) if producer.push_to(partition, record) => {}
            Some(partition) => return Err(InvalidLine::UnknownPartition(partition)),
        }
        Ok(())
    }

    /// Returns the record in a line of text, without headers.
    fn parse_text<'a>(&'a self, line: &'a [u8]) -> std::result::Result<NewRecord<'a>, InvalidLine> {
        let (key, value) = match self.key_separator.as_deref().map(str::as_bytes) {
            Some(separator) => {
                let position = line.windows(separator.len()).position(|window| window == separator);
                let position = position.ok_or(InvalidLine::MissingKeySeparator)?;
                (Some(&line[..position]), &line[position + separator.len()..])
            }
            None => (self.key.as_deref().map(str::as_bytes), line),
        };
        let value = Some(value).filter(|value| !self.tombstones || !value.is_empty());
        Ok(NewRecord { key, value, headers: &[] })
    }
}
