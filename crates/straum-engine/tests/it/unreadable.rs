//! Old files that become corrupt, truncated or missing under a running engine. Only the reads that
//! need them fail, and maintenance steps over them until nothing in them is live.

use crate::common::{SimulatedEngine, now, open, options, read_from};
use straum_engine::files::simulated::SimulatedFileSystem;
use straum_engine::files::{Directory, File, FileSystem, ReadFile};
use straum_engine::{Append, Command, Offset, ReadBudget, SearchTarget};

const SEGMENT_BYTES: u32 = 2_048;
const OFFSETS: Offset = 100;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Rows,
    Payload,
    Truncated,
    Missing,
    MissingWal,
}

fn names_with_suffix(files: &SimulatedFileSystem, suffix: &str) -> Vec<String> {
    let mut names = files.list_files().unwrap();
    names.retain(|name| name.ends_with(suffix));
    names.sort_unstable();
    names
}

fn run_maintenance(engine: &mut SimulatedEngine) {
    engine.sync(now(1_000)).unwrap();
    while engine.has_pending_maintenance() {
        engine.sync(now(1_000)).unwrap();
    }
}

/// Creates a journal in which "kept" and "filler" share every segment, and "sparse" has payloads
/// only in the first and the last. A payload's timestamp is its offset. Then damages one file.
fn corrupt_journal(damage: Damage, index: usize) -> (SimulatedFileSystem, SimulatedEngine, String) {
    let files = SimulatedFileSystem::new(1);
    let mut engine = open(&files, options(SEGMENT_BYTES));
    let (payload_bytes, fillers) =
        if matches!(damage, Damage::MissingWal) { (80, 2) } else { (30, 5) };
    for offset in 0..OFFSETS {
        if [0, OFFSETS - 20].contains(&offset) {
            engine.append("sparse", b"s").unwrap();
        }
        let payload = vec![b'K'; payload_bytes];
        let append = Append { time_ms: Some(offset), ..Append::new("kept", &payload) };
        engine.apply(&Command::Append(append)).unwrap();
        (0..fillers).for_each(|_| _ = engine.append("filler", &vec![0; payload_bytes]).unwrap());
        engine.sync(now(1_000)).unwrap();
    }
    run_maintenance(&mut engine);
    let suffix = if matches!(damage, Damage::MissingWal) { ".wal" } else { ".sorted" };
    let name = names_with_suffix(&files, suffix).remove(index);
    let file = files.open(&name).unwrap();
    let mut bytes = vec![0; file.size_bytes().unwrap().try_into().unwrap()];
    file.read_at(0, &mut bytes).unwrap();
    let find = |part: &[u8]| bytes.windows(part.len()).position(|bytes| bytes == part).unwrap();
    match damage {
        Damage::Rows => assert!(files.flip_bit(&name, find(b"kept"))),
        Damage::Payload => assert!(files.flip_bit(&name, find(b"KKKKKKKK") + 4)),
        Damage::Missing | Damage::MissingWal => files.remove(&name).unwrap(),
        Damage::Truncated => {
            files.remove(&name).unwrap();
            files.create(&name, 100).unwrap().write_at(0, &bytes[..100]).unwrap();
        }
    }
    (files, engine, name)
}

/// Returns the offsets of "kept" at which a read fails. Every other read must start at its offset.
fn unreadable_offsets(engine: &SimulatedEngine, file: &str) -> Vec<Offset> {
    let start = engine.bounds("kept").unwrap().start_offset;
    let fails = |from: &Offset| {
        let read = engine.read("kept", *from, u64::MAX, &mut ReadBudget::new(u64::MAX, 0));
        match read.unwrap().fetch() {
            Ok(payloads) => {
                assert!(!payloads.is_empty());
                assert!(payloads.iter().zip(*from..).all(|(read, offset)| read.offset == offset));
                false
            }
            Err(error) => {
                assert!(error.is_corruption() && error.file() == file, "{error}");
                true
            }
        }
    };
    (start..OFFSETS).filter(fails).collect()
}

#[test]
#[ignore = "slow"]
fn damage_fails_only_its_own_range_and_is_dropped_once_dead() {
    use Damage::{Missing, MissingWal, Payload, Rows, Truncated};
    let cases =
        [Rows, Payload, Truncated, Missing, MissingWal].map(|damage| [(damage, 1), (damage, 5)]);
    for (damage, index) in cases.into_iter().flatten() {
        println!("{damage:?} in file {index}");
        let (files, mut engine, name) = corrupt_journal(damage, index);
        let lost = unreadable_offsets(&engine, &name);
        let first = lost[0];
        let end = lost[lost.len() - 1] + 1;
        assert!(lost.len() < 12 && lost.iter().copied().eq(first..end), "{lost:?}");
        assert_eq!(read_from(&engine, "sparse", 0, u64::MAX).unwrap().len(), 2);

        let search = |time_ms| engine.search("kept", SearchTarget::Time(time_ms)).unwrap();
        assert_eq!(search(first).execute_with_progress().unwrap_err().searched_to, first);
        assert_eq!(search(end + 25).execute().unwrap().unwrap().offset, end + 25);

        let free_bytes = files.free_bytes().unwrap();
        engine.apply(&Command::DeleteLog { log: "filler" }).unwrap();
        run_maintenance(&mut engine);
        assert!(files.free_bytes().unwrap() > free_bytes + 4 * u64::from(SEGMENT_BYTES));
        assert!(engine.take_read_errors().iter().any(|error| error.file() == name));
        assert_eq!(unreadable_offsets(&engine, &name), lost);

        // A pass is due once half a segment is dead.
        let run_pass = |engine: &mut SimulatedEngine, before| {
            engine.apply(&Command::Truncate { log: "kept", before }).unwrap();
            engine.append("garbage", &[0; 1_100]).unwrap();
            engine.apply(&Command::DeleteLog { log: "garbage" }).unwrap();
            run_maintenance(engine);
        };
        run_pass(&mut engine, end - 1);
        assert_eq!(unreadable_offsets(&engine, &name), [end - 1]);
        run_pass(&mut engine, end);
        assert!(files.open(&name).is_err());
        files.crash();
        let engine = open(&files, options(SEGMENT_BYTES));
        assert_eq!(unreadable_offsets(&engine, &name), []);
        assert_eq!(read_from(&engine, "sparse", 0, u64::MAX).unwrap().len(), 2);
    }
}

#[test]
fn failed_search_by_size_rules_out_a_compacted_prefix_only_if_it_got_past_its_end() {
    for distance in [0, 3] {
        let (_, mut engine, name) = corrupt_journal(Damage::Payload, 5);
        let first = unreadable_offsets(&engine, &name)[0];
        let id = engine.bounds("kept").unwrap().id;
        let prefix = "kept\0copies/1";
        let end = first - distance;
        let count = end.try_into().unwrap();
        engine.apply(&Command::Append(Append { count, ..Append::new(prefix, b"p") })).unwrap();
        run_maintenance(&mut engine);
        engine.apply(&Command::Compact { log: "kept", id, prefix, end, checkpoint: b"" }).unwrap();
        engine.sync(now(1_000)).unwrap();

        let search = engine.search("kept", SearchTarget::BytesFromEnd((OFFSETS - first) * 30));
        let searched_to = search.unwrap().execute_with_progress().unwrap_err().searched_to;
        assert_eq!(searched_to, if distance == 0 { 0 } else { first });
    }
}
