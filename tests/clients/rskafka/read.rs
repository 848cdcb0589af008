//! Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ...

use std::error::Error;

use rskafka::client::ClientBuilder;
use rskafka::client::partition::UnknownTopicHandling;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [bootstrap, topic, offsets @ ..] = arguments.as_slice() else {
        return Err("usage: BOOTSTRAP TOPIC OFFSET ...".into());
    };
    let client = ClientBuilder::new(vec![bootstrap.clone()]).build().await?;
    let partition = client.partition_client(topic, 0, UnknownTopicHandling::Error).await?;
    for offset in offsets {
        let mut next = offset.parse()?;
        let mut end = i64::MAX;
        while next < end {
            let (records, high_watermark) =
                partition.fetch_records(next, 1..1 << 20, 30_000).await?;
            end = high_watermark;
            for entry in records {
                next = entry.offset + 1;
                let text = |bytes: Option<Vec<u8>>| {
                    bytes.map_or("NULL".into(), |raw| String::from_utf8_lossy(&raw).into_owned())
                };
                print!("{}|{}", entry.offset, entry.record.timestamp.timestamp_millis());
                print!("|{}|{}", text(entry.record.key), text(entry.record.value));
                for (name, value) in entry.record.headers {
                    print!("|{name}={}", String::from_utf8_lossy(&value));
                }
                println!();
            }
        }
    }
    Ok(())
}
