//! `straum topic produce`: produces a record for each line of stdin.

use std::io::{self, BufRead, BufReader, Read, Write};

use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use straum_client::Client;
use straum_client::producer::{NewRecord, Producer};

use super::output::{Output, count, is_interactive};
use super::{AdminError, Result, values};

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
            match self.parse_line(&line) {
                Ok(record) => producer.push(NewRecord { headers: &headers, ..record }),
                Err(problem) => {
                    producer.flush().await?;
                    return Err(AdminError::Failed(format!("line {number} {problem}")));
                }
            }
        }
        Ok(())
    }

    /// Returns the record in a line, without headers, or what is wrong with the line.
    fn parse_line<'a>(
        &'a self,
        line: &'a [u8],
    ) -> std::result::Result<NewRecord<'a>, &'static str> {
        if line.len() as u64 == MAX_LINE_BYTES {
            return Err("is longer than 100 MiB");
        }
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
        let (key, value) = match self.key_separator.as_deref().map(str::as_bytes) {
            Some(separator) => {
                let position = line.windows(separator.len()).position(|window| window == separator);
                let position = position.ok_or("has no key separator")?;
                (Some(&line[..position]), &line[position + separator.len()..])
            }
            None => (self.key.as_deref().map(str::as_bytes), line),
        };
        let value = Some(value).filter(|value| !self.tombstones || !value.is_empty());
        Ok(NewRecord { key, value, headers: &[] })
    }
}
