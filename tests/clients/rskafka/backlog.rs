//! The driver of tests/clients/backlog, which describes its arguments.
//!
//! rskafka has neither a buffer nor a partitioner, so each partition gets a queue and a task.

use std::error::Error;
use std::io::stdin;

use chrono::Utc;
use rskafka::client::ClientBuilder;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::record::Record;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

/// Keeps a batch just within the default `max.message.bytes`.
const MAX_BATCH_RECORDS: usize = 100;
const MAX_WAIT_MS: i32 = 500;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [bootstrap, topic, partition_count, ref mode @ ..] = arguments[..] else {
        return Err("usage: BOOTSTRAP TOPIC PARTITIONS MODE ...".into());
    };
    let client = ClientBuilder::new(vec![bootstrap.to_owned()]).build().await?;
    let mut partitions = Vec::new();
    for p in 0..partition_count.parse()? {
        partitions.push(client.partition_client(topic, p, UnknownTopicHandling::Retry).await?);
    }

    let mut tasks = JoinSet::new();
    if let ["consume", _count, fetch_bytes] = mode {
        for partition in partitions {
            tasks.spawn(consume(partition, fetch_bytes.parse()?));
        }
    } else {
        let mut queues = Vec::new();
        for partition in partitions {
            let (sender, receiver) = unbounded_channel();
            tasks.spawn(produce(partition, receiver));
            queues.push(sender);
        }
        for (line, queue) in stdin().lines().zip(queues.iter().cycle()) {
            if queue.send(parse_record(&line?)?).is_err() {
                break; // The partition's task has failed, and holds the error.
            }
        }
    }
    tasks.join_all().await.into_iter().collect()
}

fn parse_record(line: &str) -> Result<Record> {
    let (key, value) = line.split_once(' ').ok_or("a line has no key")?;
    Ok(Record {
        key: Some(key.into()),
        value: Some(value.into()),
        headers: Default::default(),
        timestamp: Utc::now(),
    })
}

async fn produce(partition: PartitionClient, mut queue: UnboundedReceiver<Record>) -> Result<()> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH_RECORDS).await > 0 {
        partition.produce(std::mem::take(&mut batch), Compression::default()).await?;
    }
    Ok(())
}

/// Prints a partition's records up to its high watermark.
async fn consume(partition: PartitionClient, fetch_bytes: i32) -> Result<()> {
    let text = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap_or_default());
    let mut next = 0;
    loop {
        let (entries, high_watermark) =
            partition.fetch_records(next, 1..fetch_bytes, MAX_WAIT_MS).await?;
        for entry in entries {
            let key = text(entry.record.key)?;
            let value = text(entry.record.value)?;
            println!("{} {key} {value}", partition.partition());
            next = entry.offset + 1;
        }
        if next >= high_watermark {
            return Ok(());
        }
    }
}
