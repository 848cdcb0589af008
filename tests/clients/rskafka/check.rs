//! Tests rskafka, a pure Rust client. Arguments: BOOTSTRAP TOPIC COUNT.
//!
//! rskafka has one client per partition and sends each call as one batch.

mod auth;

use std::error::Error;
use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use rskafka::client::partition::{Compression, OffsetAt, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder};
use rskafka::record::{Record, RecordAndOffset};

const PARTITIONS: usize = 3;
const CODECS: [(&str, Compression); 5] = [
    ("none", Compression::NoCompression),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    println!("{}", version());
    let arguments: Vec<String> = std::env::args().collect();
    let [_, bootstrap, topic, count] = arguments.as_slice() else {
        return Err("usage: BOOTSTRAP TOPIC COUNT".into());
    };
    let records = Records::new(count.parse()?);
    let client = auth::configure(ClientBuilder::new(vec![bootstrap.clone()]))?.build().await?;
    let controller = client.controller_client()?;

    controller.create_topic(topic, PARTITIONS as i32, 1, 5_000).await?;
    wait_until_listed(&client, topic, true).await?;
    let topics = client.list_topics().await?;
    let partitions = topics.iter().find(|t| t.name == *topic).map(|t| t.partitions.len());
    expect("partitions", partitions, Some(PARTITIONS))?;

    let mut partitions = Vec::new();
    for p in 0..PARTITIONS as i32 {
        let unknown = UnknownTopicHandling::Retry;
        partitions.push(client.partition_client(topic, p, unknown).await?);
    }
    for (p, partition) in partitions.iter().enumerate() {
        produce(partition, p, &records).await?;
        consume(partition, p, &records).await?;
        expect("earliest offset", partition.get_offset(OffsetAt::Earliest).await?, 0)?;
        let latest = partition.get_offset(OffsetAt::Latest).await?;
        expect("latest offset", latest, records.in_partition(p).count() as i64)?;
        let expected = records.get(records.in_partition(p).nth(latest as usize / 2).unwrap_or(p));
        let found = partition.get_offset(OffsetAt::Timestamp(expected.record.timestamp)).await?;
        expect("offset for timestamp", found, expected.offset)?;
    }

    controller.delete_topic(topic, 5_000).await?;
    wait_until_listed(&client, topic, false).await
}

async fn produce(partition: &PartitionClient, p: usize, records: &Records) -> Result<()> {
    for (codec, (_, compression)) in CODECS.iter().enumerate() {
        let share = records.in_partition(p).filter(|n| n / records.share == codec);
        let share: Vec<_> = share.map(|n| records.get(n)).collect();
        for part in share.chunks(300) {
            let batch = part.iter().map(|r| r.record.clone()).collect();
            let offsets = partition.produce(batch, *compression).await?;
            let expected = part.iter().map(|r| r.offset).collect();
            expect("delivery: offsets", offsets, expected)?;
        }
    }
    Ok(())
}

async fn consume(partition: &PartitionClient, p: usize, records: &Records) -> Result<()> {
    let mut expected = records.in_partition(p).map(|n| records.get(n)).peekable();
    while let Some(next) = expected.peek() {
        let (read, _) = partition.fetch_records(next.offset, 1..1 << 20, 30_000).await?;
        expect("poll timed out", read.is_empty(), false)?;
        for record in read {
            expect("read", Some(record), expected.next())?;
        }
    }
    Ok(())
}

/// Waits until the topic appears in, or disappears from, the topic list.
async fn wait_until_listed(client: &Client, topic: &str, expected: bool) -> Result<()> {
    for _ in 0..100 {
        if client.list_topics().await?.iter().any(|t| t.name == topic) == expected {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(format!("FAILED: timed out after 10 s waiting for topic listed = {expected}").into())
}

/// The numbered records that every client produces and verifies. tests/README.md specifies them.
struct Records {
    count: usize,
    share: usize,
    start: DateTime<Utc>,
}

impl Records {
    fn new(count: usize) -> Self {
        let share = count / CODECS.len();
        let count = share * CODECS.len();
        let start = Utc::now().timestamp_millis() - count as i64;
        Self { count, share, start: DateTime::from_timestamp_millis(start).unwrap_or_default() }
    }

    /// Returns the numbers of a partition's records.
    fn in_partition(&self, partition: usize) -> impl Iterator<Item = usize> {
        (partition..self.count).step_by(PARTITIONS)
    }

    fn get(&self, n: usize) -> RecordAndOffset {
        let (codec, _) = CODECS[n / self.share];
        let headers = (codec != "none").then(|| ("codec".to_owned(), codec.into()));
        let record = Record {
            key: (n % 2 == 0).then(|| n.to_string().into()),
            value: value(n),
            headers: headers.into_iter().collect(),
            timestamp: self.start + TimeDelta::milliseconds(n as i64),
        };
        RecordAndOffset { record, offset: (n / PARTITIONS) as i64 }
    }
}

fn value(n: usize) -> Option<Vec<u8>> {
    let size = match n {
        _ if n % 10 == 4 => return None,
        _ if n % 10 == 7 => 0,
        _ if n % 1000 == 500 => 100_000,
        _ if n % 100 == 50 => 10_000,
        _ if n % 10 == 5 => 1_000,
        _ => 100,
    };
    Some(format!("{n} ").bytes().cycle().take(size).collect())
}

fn expect<T: PartialEq + std::fmt::Debug>(label: &str, actual: T, expected: T) -> Result<()> {
    if actual == expected {
        return Ok(());
    }
    let actual = format!("{actual:?}");
    let expected = format!("{expected:?}");
    Err(format!("FAILED: {label}: got {actual:.300}\nexpected {expected:.300}").into())
}

/// Returns the version of rskafka in Cargo.lock.
fn version() -> &'static str {
    let lock = include_str!("Cargo.lock");
    let (_, package) = lock.split_once("name = \"rskafka\"\nversion = \"").unwrap_or_default();
    package.split('"').next().unwrap_or_default()
}
