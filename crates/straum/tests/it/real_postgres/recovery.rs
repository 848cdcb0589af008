//! The commands of `docs/operations/disaster-recovery.md`, and repairs after random faults in the two
//! modes with a database.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use futures_util::future::join_all;
use serde_json::Value;
use straum_test_scale::scaled;
use tempfile::TempDir;

use super::broker::{Broker, assert_succeeds, bucket_url, run_command};
use super::server::Server;
use super::{run, wait_for};
use crate::storage_command::storage;

const PAGE: &str = include_str!("../../../../../docs/operations/disaster-recovery.md");

/// A row of the page's table.
struct Disaster {
    loss: &'static str,
    /// The arguments after `straum`, with placeholders.
    command: Vec<&'static str>,
}

fn documented_disasters() -> Vec<Disaster> {
    let parse = |row: &'static str| {
        let (loss, rest) = row.strip_prefix("| [")?.split_once(']')?;
        let (command, _) = rest.split_once("`straum ")?.1.split_once('`')?;
        Some(Disaster { loss, command: command.split(' ').collect() })
    };
    PAGE.lines().filter_map(parse).collect()
}

fn segment_files(bucket: &Path) -> Vec<std::path::PathBuf> {
    let files = fs::read_dir(bucket.join("segment")).into_iter().flatten().flatten();
    let mut paths: Vec<_> = files.map(|file| file.path()).collect();
    paths.sort();
    paths
}

fn contains(path: &Path, text: &str) -> bool {
    fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
#[ignore = "needs PostgreSQL"]
fn each_command_of_the_disaster_recovery_page_works() {
    let disasters = documented_disasters();
    assert_eq!(disasters.len(), 8);
    run(async {
        let server = &Server::primary().await;
        let runtime = &tokio::runtime::Handle::current();
        // The commands block, so each disaster gets a thread.
        std::thread::scope(|scope| {
            for (number, disaster) in disasters.iter().enumerate() {
                scope.spawn(move || runtime.block_on(recover(disaster, number, server)));
            }
        });
    });
}

/// Produces `kept`, makes the recovery point, produces `lost`, and then recovers as documented.
async fn recover(disaster: &Disaster, number: usize, server: &Server) {
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name);
    let schema = |name: &str| format!("{}?schema={name}{number}", server.url());
    let database = &schema("old");
    let bucket = &bucket_url(&path("old"));
    let directory = &path("old").display().to_string();
    let names = BTreeMap::from([
        ("URL", database.clone()),
        ("LOCATION", database.clone()),
        ("BUCKET", bucket.clone()),
        ("BACKUP", path("backup").display().to_string()),
        ("NEW_DIRECTORY", path("new").display().to_string()),
        ("NEW_BUCKET", bucket_url(&path("new"))),
        ("NEW_DATABASE", schema("new")),
    ]);
    let new_cluster = vec![&*names["NEW_BUCKET"], "--journal", &names["NEW_DATABASE"]];
    let cluster = vec![&**bucket, "--journal", database];
    let (old, new) = match disaster.loss {
        "A broker of a cluster" | "Some files, objects or rows" => {
            (vec![&**database], vec![&**database])
        }
        "The database of a cluster with a bucket" => {
            (cluster, vec![&**bucket, "--journal", &names["NEW_DATABASE"]])
        }
        "The disk of a standalone broker" => (vec![&**directory], vec![&*names["NEW_DIRECTORY"]]),
        "The database of a cluster without a bucket" => {
            (vec![&**database], vec![&*names["NEW_DATABASE"]])
        }
        "The bucket of a cluster without a database" => {
            (vec![&**bucket], vec![&*names["NEW_BUCKET"]])
        }
        "The bucket of a cluster with a database" | "A region" => (cluster, new_cluster),
        loss => panic!("no test for {loss:?}"),
    };
    let command = disaster.command.iter().map(|word| names.get(word).map_or(*word, String::as_str));
    let command: Vec<_> = command.collect();
    let is_from_bucket = disaster.command.contains(&"BUCKET");

    let uploads = is_from_bucket.then_some("--upload-interval=1");
    let mut broker = Broker::start(&old.iter().copied().chain(uploads).collect::<Vec<_>>()).await;
    broker.commit_offset_after("kept").await;
    if is_from_bucket {
        broker.produce("uploaded").await;
        let is_uploaded =
            async || segment_files(&path("old")).iter().any(|file| contains(file, "uploaded"));
        wait_for("an upload", is_uploaded).await;
        drop(broker);
        broker = Broker::start(&old).await;
    } else if disaster.command.contains(&"BACKUP") {
        let from_journal = old.get(2).into_iter().flat_map(|url| ["--from-journal", url]);
        let backup = ["storage", "copy", old[0], &names["BACKUP"]].into_iter().chain(from_journal);
        assert_succeeds(&backup.collect::<Vec<_>>());
    }
    broker.produce("lost").await;
    broker.commit_offset(2).await;
    drop(broker);

    if command[0] == "serve" {
        assert_eq!(command[1], "--store");
        assert_eq!(
            Broker::start(&command[2..]).await.consume_through("lost").await,
            ["kept", "lost"]
        );
        return;
    }
    if old == new {
        let has_record = "position('lost' in entry) > 0 AND position('lost_contacts' in entry) = 0";
        server.sql(&format!("DELETE FROM old{number}.journal WHERE {has_record}")).await;
    } else if is_from_bucket {
        Broker::assert_rejected(&new, "straum storage repair").await;
        let (code, report) = run_command(&command[..command.len() - 1]);
        assert!(code == 3 && report.contains("topic t, partition 0: from offset 2 on"), "{report}");
    } else {
        fs::remove_dir_all(path("old")).ok();
    }

    assert_succeeds(&command);

    let broker = Broker::start(&[&new[..], &["--existing"]].concat()).await;
    assert_eq!(broker.committed_offset().await, 1, "{}", disaster.loss);
    broker.produce("new").await;
    let expected = if is_from_bucket { &["kept", "uploaded", "new"][..] } else { &["kept", "new"] };
    assert_eq!(broker.consume_through("new").await, expected, "{}", disaster.loss);
    if is_from_bucket {
        Broker::assert_rejected(&old, "the bucket belongs to the journal").await;
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn repair_leaves_a_bucket_without_segments_to_its_database() {
    run(async {
        let server = Server::primary().await;
        let dir = TempDir::new().unwrap();
        let bucket = &bucket_url(dir.path());
        let cluster = [&**bucket, "--journal", &server.url()];
        Broker::start(&cluster).await.produce("kept").await;

        let mistyped = &format!("{}?schema=other", server.url());
        let (code, output) = run_command(&[
            "storage",
            "repair",
            bucket,
            "--journal",
            mistyped,
            "--accept-data-loss",
        ]);

        assert!(code == 3 && output.contains("has no segment yet"), "{output}");
        assert_eq!(Broker::start(&cluster).await.consume_through("kept").await, ["kept"]);
    });
}

impl Broker {
    /// Produces a record, and commits the offset after it.
    async fn commit_offset_after(&self, value: &str) {
        self.commit_offset(self.produce(value).await + 1).await;
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn repair_after_a_random_fault_restores_the_reported_point() {
    run(async {
        for seed in 0..u64::from(scaled(4)) {
            let cases = [false, true].map(|has_bucket| repair_random_fault(seed, has_bucket));
            join_all(cases).await;
        }
    });
}

/// Each step produces a record and commits its offset, so the records that remain tell the state.
async fn repair_random_fault(seed: u64, has_bucket: bool) {
    const STEPS: u64 = 24;
    let mut rng = fastrand::Rng::with_seed(seed);
    let server = Server::primary().await;
    let dir = TempDir::new().unwrap();
    let bucket = bucket_url(dir.path());
    let database = server.url();
    let location =
        if has_bucket { vec![&*bucket, "--journal", &database] } else { vec![&*database] };
    let broker = Broker::start(&location).await;
    let mut in_newest_segment = 0;
    for step in 0..STEPS {
        broker.commit_offset_after(&format!("step {step:02}")).await;
        if step % 6 == 2 && step < 18 {
            in_newest_segment = server.last_position().await;
            broker.fill(9).await;
        }
    }
    // A segment whose entries are still in the journal would be repaired without any loss.
    server.trim_beyond(in_newest_segment).await;
    drop(broker);

    let in_entry = format!("position('step {}' in entry) > 0", rng.u64(18..STEPS));
    let in_segment = format!("step {:02}", rng.u64(..14));
    let flip =
        |column: &str, text: &str| format!("set_byte({column}, position('{text}' in {column}), 0)");
    let newest_key = "(SELECT max(key) FROM straum.objects WHERE key LIKE 'segment/%')";
    match (seed % 4, has_bucket) {
        (0, _) => _ = server.sql(&format!("DELETE FROM straum.journal WHERE {in_entry}")).await,
        (1, _) => {
            let entry = flip("entry", "step");
            server
                .sql(&format!("UPDATE straum.journal SET entry = {entry} WHERE {in_entry}"))
                .await;
        }
        (2, false) => {
            let bytes = flip("bytes", &in_segment);
            let has_record = format!("position('{in_segment}' in bytes) > 0");
            server
                .sql(&format!("UPDATE straum.object_parts SET bytes = {bytes} WHERE {has_record}"))
                .await;
        }
        (2, true) => {
            let path = segment_files(dir.path())
                .into_iter()
                .find(|file| contains(file, &in_segment))
                .unwrap();
            let mut bytes = fs::read(&path).unwrap();
            let pos =
                bytes.windows(in_segment.len()).position(|window| window == in_segment.as_bytes());
            bytes[pos.unwrap()] ^= 1;
            fs::write(path, bytes).unwrap();
        }
        (_, false) => {
            server.sql(&format!("DELETE FROM straum.objects WHERE key = {newest_key}")).await;
        }
        (_, true) => fs::remove_file(segment_files(dir.path()).pop().unwrap()).unwrap(),
    }

    let (code, report) = storage(&[&["repair", "--accept-data-loss"], &location[..]].concat());

    let case = format!("seed {seed}, bucket: {has_bucket}: {report}");
    assert!(code == 0 && report["is_repaired"] == true, "{case}");
    let of_topic = |list: &Value| {
        let items = list.as_array().into_iter().flatten();
        items.filter(|item| item["topic"] == "t").cloned().collect::<Vec<_>>()
    };
    let point = of_topic(&report["last_intact_point"]["first_lost_offsets"]).pop();
    assert_eq!(point.is_none(), seed % 4 == 2, "{case}");
    let end = point.map_or(STEPS, |point| point["offset"].as_u64().unwrap());
    let is_reported = |offset: &u64| {
        let bound = |loss: &Value, name: &str| loss[name].as_u64().unwrap();
        let losses = of_topic(&report["lost_records"]);
        losses
            .iter()
            .any(|loss| (bound(loss, "first_offset")..=bound(loss, "last_offset")).contains(offset))
    };
    assert!((end..STEPS).all(|offset| is_reported(&offset)), "{case}");
    let kept = (0..end).filter(|offset| !is_reported(offset));
    let expected: BTreeMap<_, _> = kept.map(|step| (step, format!("step {step:02}"))).collect();
    let broker = Broker::start(&location).await;
    assert_eq!(broker.try_consume("t").await, Some(expected), "{case}");
    assert_eq!(broker.committed_offset().await.cast_unsigned(), end, "{case}");
    assert!(broker.produce("after").await.cast_unsigned() >= STEPS, "{case}");
}
