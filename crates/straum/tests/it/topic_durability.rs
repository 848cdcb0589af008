//! Durability of topics under a crash at every I/O step, which discards data that was not fsynced,
//! and under file corruption.

use std::collections::BTreeMap;

use straum_broker::metadata::configs::TopicConfigs;
use straum_broker::metadata::topics;
use straum_engine::files::simulated::{DiskFault, SimulatedFileSystem};
use straum_engine::files::{Directory, File, FileSystem, ReadFile};
use straum_engine::{
    Command, Engine, JournalId, Now, OpenError, OpenReport, Options, ReadBudget, ReadError,
    TOPIC_PREFIX, WriteBatch, partition_log,
};
use straum_test_scale::scaled_stride;
use uuid::Uuid;

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

const STEPS: u32 = 40;

type SimulatedEngine = Engine<SimulatedFileSystem>;

fn open(files: &SimulatedFileSystem) -> Result<(SimulatedEngine, OpenReport), OpenError> {
    let options = Options::default().create(true).segment_bytes(900);
    options.open_with_file_system(files.clone(), JournalId::new(*b"identity of test"), NOW)
}

/// Applies step `n` of a workload that creates, alters, appends to and deletes topics. Returns
/// `None` if the disk failed.
fn apply_step(n: u32, engine: &mut SimulatedEngine) -> Option<()> {
    let name = format!("topic-{}", n / 4 % 3);
    let configs = |value: u32| {
        let mut configs = TopicConfigs::default();
        configs
            .alter(
                "retention.ms",
                straum_broker::metadata::configs::ConfigChange::Set(&value.to_string()),
            )
            .ok()?;
        Some(configs)
    };
    let register = topics::register_name(&name);
    let id = engine.topic(&register).map_or(u128::from(n) + 1, |topic| topic.id);
    let mut batch = WriteBatch::default();
    match n % 4 {
        0 | 2 => {
            topics::push_upsert_command(
                &mut batch,
                &name,
                Uuid::from_u128(id),
                2,
                &configs(n)?,
                &topics::ReplicaPlacement::default(),
            );
        }
        1 => _ = engine.append(&partition_log(id, 1), &[n.to_le_bytes()[0]; 50]).ok()?,
        _ if n % 8 == 7 && name != "topic-0" => {
            batch.push(&Command::DeleteTopic { register: &register });
        }
        _ => {}
    }
    if !batch.is_empty() {
        engine.write(&batch).ok()?;
    }
    engine.sync(NOW).ok().map(|_| ())
}

/// A topic's register name, id and encoded configs, and the payloads in partition 1.
type TopicState = (String, u128, Vec<u8>, Result<Vec<Vec<u8>>, String>);

fn topic_states(engine: &SimulatedEngine) -> Vec<TopicState> {
    let topics = engine.registers(TOPIC_PREFIX).map(|(register, ..)| {
        let topic = engine.topic(register).unwrap();
        let payloads =
            read_payloads(engine, &partition_log(topic.id, 1)).map_err(|error| error.to_string());
        (register.to_owned(), topic.id, topic.metadata.to_vec(), payloads)
    });
    let topics: Vec<_> = topics.collect();
    let is_log = |log_name: &str| topics.iter().any(|topic| log_name == partition_log(topic.1, 1));
    assert!(engine.log_names().all(is_log), "a deleted topic left an orphaned log");
    topics
}

fn read_payloads(engine: &SimulatedEngine, log: &str) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut payloads = Vec::new();
    let read_from = |next| engine.read(log, next, u64::MAX, &mut ReadBudget::new(u64::MAX, 0));
    while let Some(read) = read_from(payloads.len() as u64) {
        let fetched = read.fetch()?;
        if fetched.is_empty() {
            break;
        }
        payloads.extend(fetched.iter().map(|payload| payload.bytes.to_vec()));
    }
    Ok(payloads)
}

/// Returns the state of all topics after each step of a run without failures.
fn expected_states(files: &SimulatedFileSystem) -> Vec<Vec<TopicState>> {
    let (mut engine, _) = open(files).unwrap();
    let mut states = vec![topic_states(&engine)];
    for n in 0..STEPS {
        apply_step(n, &mut engine).unwrap();
        states.push(topic_states(&engine));
    }
    states
}

#[test]
fn topic_changes_are_atomic_at_every_crash_point() {
    let states = expected_states(&SimulatedFileSystem::new(1));
    let mut crashes = 0;
    for crash_step in 0.. {
        let files = SimulatedFileSystem::new(crash_step);
        files.fail_step(crash_step, DiskFault::Crash);
        let mut done = 0;
        if let Ok((mut engine, _)) = open(&files) {
            while done < STEPS && apply_step(done, &mut engine).is_some() {
                done += 1;
            }
        }
        if done == STEPS {
            break;
        }
        files.crash();
        let recovered = topic_states(&open(&files).unwrap().0);
        let next = (done as usize + 1).min(states.len() - 1);
        assert!(
            states[done as usize..=next].contains(&recovered),
            "{crash_step} after {done}: {recovered:?}"
        );
        crashes += 1;
    }
    assert!(crashes > 100, "{crashes}");
}

/// Creates a simulated directory that contains the given files.
fn dir_with_files(files: &[(String, Vec<u8>)]) -> SimulatedFileSystem {
    let dir = SimulatedFileSystem::new(1);
    for (name, content) in files {
        dir.create(name, content.len() as u64).unwrap().write_at(0, content).unwrap();
    }
    dir
}

fn read_all_files(dir: &SimulatedFileSystem) -> Vec<(String, Vec<u8>)> {
    let read = |name: String| {
        let file = dir.open(&name).unwrap();
        let mut content = vec![0; file.size_bytes().unwrap().try_into().unwrap()];
        file.read_at(0, &mut content).unwrap();
        (name, content)
    };
    dir.list_files()
        .unwrap()
        .into_iter()
        .filter(|name| name != "straum.reserve")
        .map(read)
        .collect()
}

/// Opens a directory with one corrupt file and classifies the result. Any data loss must be
/// reported with the file's name.
fn classify_recovery(
    dir: &SimulatedFileSystem,
    corrupt_file: &str,
    before: &[TopicState],
    last: &[TopicState],
) -> &'static str {
    let (engine, report) = match open(dir) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(error.to_string().contains(corrupt_file), "{error}");
            return "the broker fails to start";
        }
    };
    let recovered = topic_states(&engine);
    if let Some(torn_tail) = report.torn_tail {
        assert!(
            torn_tail.file == corrupt_file && (recovered == before || recovered == last),
            "{recovered:?}"
        );
        return "the last entry is truncated as a torn write";
    }
    let error = recovered.iter().find_map(|topic| topic.3.as_ref().err());
    let Some(error) = error else {
        assert_eq!(recovered, last);
        return "no data is lost";
    };
    assert!(error.contains(corrupt_file), "{error}");
    let is_intact = |(actual, expected): (&TopicState, &TopicState)| {
        (&actual.0, actual.1, &actual.2) == (&expected.0, expected.1, &expected.2)
            && (actual.3.is_err() || actual.3 == expected.3)
    };
    assert!(
        recovered.len() == last.len() && recovered.iter().zip(last).all(is_intact),
        "{recovered:?}"
    );
    "a read returns an error"
}

/// Covers nats-server#7549 and nats-server#7556. From scale 7 on, this tests every byte.
#[test]
fn bit_flip_or_truncated_file_never_loses_data_silently() {
    let stride = scaled_stride(7).min(7); // A longer stride could miss one of the outcomes.
    let files = SimulatedFileSystem::new(1);
    let states = expected_states(&files);
    let last = &states[STEPS as usize];
    let before = states.iter().rfind(|state| *state != last).unwrap();
    let intact_files = read_all_files(&files);
    let mut outcomes = BTreeMap::new();
    for (index, (name, good)) in intact_files.iter().enumerate() {
        for position in (0..good.len()).step_by(stride) {
            let mut flipped = good.clone();
            flipped[position] ^= 1 << (position % 8);
            for bad in [flipped, good[..position].to_vec()] {
                let mut corrupt_files = intact_files.clone();
                corrupt_files[index].1 = bad;
                *outcomes
                    .entry(classify_recovery(&dir_with_files(&corrupt_files), name, before, last))
                    .or_insert(0) += 1;
            }
        }
    }
    println!("{} files, {outcomes:?}", intact_files.len());
    assert_eq!(outcomes.len(), 4, "{outcomes:?}");
}
