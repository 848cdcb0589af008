//! Topics on a disk that crashes at every step and loses all that was not synced, and on a disk whose files are damaged.

use std::collections::BTreeMap;

use straum::metadata::configs::Configs;
use straum::metadata::topics;
use straum_engine::files::simulated::{Failure, SimulatedFiles};
use straum_engine::files::{File, Files, Folder, ReadFile};
use straum_engine::{
    Budget, Command, Engine, Identity, Now, OpenError, OpenReport, Options, ReadError,
    TOPIC_PREFIX, WriteBatch, partition_log,
};
use uuid::Uuid;

const NOW: Now = Now { time_ms: 1_000, elapsed_ms: 0 };

const STEPS: u32 = 40;

type Disk = Engine<SimulatedFiles>;

fn open(files: &SimulatedFiles) -> Result<(Disk, OpenReport), OpenError> {
    let options = Options::default().create(true).segment_bytes(900);
    options.open_files(files.clone(), Identity::new(*b"identity of test"), NOW)
}

/// Changes a topic, as clients do; `None` if the disk failed.
fn step(n: u32, engine: &mut Disk) -> Option<()> {
    let name = format!("topic-{}", n / 4 % 3);
    let configs = |value: u32| {
        let mut configs = Configs::default();
        configs.set("retention.ms", Some(&value.to_string())).ok()?;
        Some(configs)
    };
    let register = topics::register(&name);
    let id = engine.topic(&register).map_or(u128::from(n) + 1, |topic| topic.id);
    let mut batch = WriteBatch::default();
    match n % 4 {
        0 | 2 => topics::put(&mut batch, &name, Uuid::from_u128(id), 2, &configs(n)?),
        1 => _ = engine.append(&partition_log(id, 1), &[n.to_le_bytes()[0]; 50]).ok()?,
        _ if n % 8 == 7 => batch.push(&Command::DeleteTopic { register: &register }),
        _ => {}
    }
    if !batch.is_empty() {
        engine.write(&batch).ok()?;
    }
    engine.sync(NOW).ok().map(|_| ())
}

/// A topic's register, id and encoded configs, and the records of its second partition.
type Shown = (String, u128, Vec<u8>, Result<Vec<Vec<u8>>, String>);

fn shown(engine: &Disk) -> Vec<Shown> {
    let all = engine.registers(TOPIC_PREFIX).map(|(register, ..)| {
        let topic = engine.topic(register).unwrap();
        let records =
            records(engine, &partition_log(topic.id, 1)).map_err(|error| error.to_string());
        (register.to_owned(), topic.id, topic.metadata.to_vec(), records)
    });
    let all: Vec<_> = all.collect();
    let is_log = |key: &str| all.iter().any(|topic| key == partition_log(topic.1, 1));
    assert!(engine.keys().all(is_log), "a log is left of a topic that is gone");
    all
}

fn records(engine: &Disk, log: &str) -> Result<Vec<Vec<u8>>, ReadError> {
    let mut all = Vec::new();
    let read_on = |next| engine.read(log, next, u64::MAX, &mut Budget::new(u64::MAX, 0));
    while let Some(read) = read_on(all.len() as u64) {
        let found = read.fetch()?;
        if found.is_empty() {
            break;
        }
        all.extend(found.iter().map(|record| record.bytes.to_vec()));
    }
    Ok(all)
}

/// The topics after each step on a disk that does not fail.
fn states(files: &SimulatedFiles) -> Vec<Vec<Shown>> {
    let (mut engine, _) = open(files).unwrap();
    let mut states = vec![shown(&engine)];
    for n in 0..STEPS {
        step(n, &mut engine).unwrap();
        states.push(shown(&engine));
    }
    states
}

#[test]
fn a_topic_is_there_as_a_whole_or_not_at_all_wherever_a_crash_comes() {
    let states = states(&SimulatedFiles::new(1));
    let mut crashes = 0;
    for at in 0.. {
        let files = SimulatedFiles::new(at);
        files.fail_at(at, Failure::Crash);
        let mut done = 0;
        if let Ok((mut engine, _)) = open(&files) {
            while done < STEPS && step(done, &mut engine).is_some() {
                done += 1;
            }
        }
        if done == STEPS {
            break;
        }
        files.crash();
        let recovered = shown(&open(&files).unwrap().0);
        let next = (done as usize + 1).min(states.len() - 1);
        assert!(
            states[done as usize..=next].contains(&recovered),
            "{at} after {done}: {recovered:?}"
        );
        crashes += 1;
    }
    assert!(crashes > 100, "{crashes}");
}

/// A folder that has these files.
fn folder(files: &[(String, Vec<u8>)]) -> SimulatedFiles {
    let folder = SimulatedFiles::new(1);
    for (name, content) in files {
        folder.create(name, content.len() as u64).unwrap().write_at(0, content).unwrap();
    }
    folder
}

fn contents(folder: &SimulatedFiles) -> Vec<(String, Vec<u8>)> {
    let read = |name: String| {
        let file = folder.open(&name).unwrap();
        let mut content = vec![0; file.size_bytes().unwrap().try_into().unwrap()];
        file.read_at(0, &mut content).unwrap();
        (name, content)
    };
    folder.names().unwrap().into_iter().map(read).collect()
}

/// The outcome of damage to a file. If anything is lost by it, there is an error that names the file.
fn outcome(
    folder: &SimulatedFiles,
    damaged: &str,
    before: &[Shown],
    last: &[Shown],
) -> &'static str {
    let (engine, found) = match open(folder) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(error.to_string().contains(damaged), "{error}");
            return "the server does not start";
        }
    };
    let there = shown(&engine);
    if let Some((file, _)) = found.cut {
        assert!(file == damaged && (there == before || there == last), "{there:?}");
        return "the last entry looks torn by a crash";
    }
    let error = there.iter().find_map(|topic| topic.3.as_ref().err());
    let Some(error) = error else {
        assert_eq!(there, last);
        return "all is there";
    };
    assert!(error.contains(damaged), "{error}");
    let whole = |(there, was): (&Shown, &Shown)| {
        (&there.0, there.1, &there.2) == (&was.0, was.1, &was.2)
            && (there.3.is_err() || there.3 == was.3)
    };
    assert!(there.len() == last.len() && there.iter().zip(last).all(whole), "{there:?}");
    "a read returns an error"
}

/// nats-server#7549, nats-server#7556. With `STRAUM_STRIDE=1`, every byte in turn.
#[test]
fn a_flipped_bit_or_a_cut_file_takes_no_topic_and_no_record_without_a_word() {
    let stride = std::env::var("STRAUM_STRIDE").map_or(7, |stride| stride.parse().unwrap());
    let files = SimulatedFiles::new(1);
    let states = states(&files);
    let [before, last] = [STEPS - 1, STEPS].map(|step| &states[step as usize]);
    let all = contents(&files);
    let mut seen = BTreeMap::new();
    for (index, (name, good)) in all.iter().enumerate() {
        for place in (0..good.len()).step_by(stride) {
            let mut flipped = good.clone();
            flipped[place] ^= 1 << (place % 8);
            for bad in [flipped, good[..place].to_vec()] {
                let mut all = all.clone();
                all[index].1 = bad;
                *seen.entry(outcome(&folder(&all), name, before, last)).or_insert(0) += 1;
            }
        }
    }
    println!("{} files, {seen:?}", all.len());
    assert_eq!(seen.len(), 4, "{seen:?}");
}
