//! Produces or consumes with the default settings until killed, for tests/faults/client-versions.
//!
//! Usage: survive produce|consume BOOTSTRAP TOPIC
//!
//! Prints `acked`, `failed` or `read`, the partition and the value for each record. The library has
//! no consumer groups, so `consume` reads every partition from offset 0.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::time::Duration;

use chrono::Utc;
use rskafka::client::ClientBuilder;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::record::Record;
use tokio::task::JoinSet;
use tokio::time::sleep;

const USAGE: &str = "usage: survive produce|consume BOOTSTRAP TOPIC";
const PARTITIONS: i32 = 6;
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
const ERROR_PAUSE: Duration = Duration::from_secs(1);
const FETCH_BYTES: Range<i32> = 1..1 << 20;
const FETCH_WAIT_MS: i32 = 500;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [command, bootstrap, topic] = arguments.as_slice() else {
        return Err(USAGE.into());
    };
    let client = ClientBuilder::new(vec![bootstrap.clone()]).build().await?;
    let mut loops = JoinSet::new();
    for index in 0..PARTITIONS {
        let partition = client.partition_client(topic, index, UnknownTopicHandling::Retry).await?;
        match command.as_str() {
            "produce" => loops.spawn(produce(partition)),
            "consume" => loops.spawn(consume(partition)),
            _ => return Err(USAGE.into()),
        };
    }
    loops.join_all().await;
    Ok(())
}

async fn produce(partition: PartitionClient) {
    let index = partition.partition();
    for round in 0_u64.. {
        let value = Some(round.to_string().into_bytes());
        let record = Record { key: None, value, headers: BTreeMap::new(), timestamp: Utc::now() };
        match partition.produce(vec![record], Compression::default()).await {
            Ok(_) => println!("acked {index} {round}"),
            Err(error) => {
                eprintln!("{error}");
                println!("failed {index} {round}");
            }
        }
        sleep(ROUND_INTERVAL).await;
    }
}

async fn consume(partition: PartitionClient) {
    let index = partition.partition();
    let mut next_offset = 0;
    loop {
        match partition.fetch_records(next_offset, FETCH_BYTES, FETCH_WAIT_MS).await {
            Ok((entries, _high_watermark)) => {
                for entry in entries {
                    let value = entry.record.value.unwrap_or_default();
                    println!("read {index} {}", String::from_utf8_lossy(&value));
                    next_offset = entry.offset + 1;
                }
            }
            Err(error) => {
                eprintln!("{error}");
                sleep(ERROR_PAUSE).await;
            }
        }
    }
}
