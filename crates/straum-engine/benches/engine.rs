//! Microbenchmarks of the engine's append, read and offset commit paths, without protocol overhead.
//! For end-to-end benchmarks, see `straum-load`.

#![allow(missing_docs, reason = "criterion's macros generate public items")]
#![allow(clippy::unwrap_used, reason = "benchmarks may panic")]

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use straum_engine::{Command, Engine, Now, Offset, OffsetCommitMode, Options, ReadBudget, system};

const PAYLOAD: &[u8] = b"1234567890";

fn engine_with_payloads(payload_count: u64) -> Engine {
    let mut engine = Engine::in_memory();
    for _ in 0..payload_count {
        append(&mut engine, "k0");
    }
    engine.sync(Now::default()).unwrap();
    engine
}

fn append(engine: &mut Engine, log_name: &str) -> Offset {
    engine.append(log_name, black_box(PAYLOAD)).unwrap_or_default()
}

fn bench_append(c: &mut Criterion) {
    let mut group = c.benchmark_group("append");
    group.throughput(Throughput::Elements(1));
    for log_count in [10, 100_000] {
        let names: Vec<String> = (0..log_count).map(|n| format!("k{n}")).collect();
        let mut engine = Engine::in_memory();
        let mut next_name = names.iter().cycle();
        group.bench_function(BenchmarkId::new("logs", log_count), |b| {
            b.iter(|| next_name.next().map(|name| append(&mut engine, name)));
        });
    }
    group.finish();
}

/// Reads the last two payloads of a log. The cost should not depend on the length of the log.
fn bench_tail_read(c: &mut Criterion) {
    let mut group = c.benchmark_group("read_tail");
    for payload_count in [1_000, 10_000_000] {
        let engine = engine_with_payloads(payload_count);
        group.bench_function(BenchmarkId::new("payloads", payload_count), |b| {
            b.iter(|| read_and_sum(&engine, payload_count - 2));
        });
    }
    group.finish();
}

/// Reads a million payloads at once, like a lagging consumer.
fn bench_catch_up_read(c: &mut Criterion) {
    const PAYLOAD_COUNT: u64 = 1_000_000;
    let engine = engine_with_payloads(PAYLOAD_COUNT);
    let mut group = c.benchmark_group("read_catch_up");
    group.throughput(Throughput::Elements(PAYLOAD_COUNT));
    group.bench_function("payloads", |b| b.iter(|| read_and_sum(&engine, 0)));
    group.finish();
}

fn read_and_sum(engine: &Engine, from: Offset) -> u64 {
    let mut budget = ReadBudget::new(u64::MAX, 0);
    let Some(read) = engine.read("k0", black_box(from), u64::MAX, &mut budget) else { return 0 };
    let payloads = read.fetch().unwrap();
    payloads.iter().map(|payload| payload.offset + u64::from(payload.bytes[0])).sum()
}

fn bench_offset_commit(c: &mut Criterion) {
    let mut engine = engine_with_payloads(1_000_000);
    let mut offset = 0;
    c.bench_function("commit", |b| {
        b.iter(|| {
            offset = (offset + 1) % 1_000_000;
            let group = "g";
            let log = "k0";
            let mode = OffsetCommitMode::Overwrite;
            let commit = Command::CommitOffset {
                group,
                log,
                offset: black_box(offset),
                metadata: b"",
                mode,
            };
            engine.apply(&commit).ok();
        });
    });
}

/// Measures durable appends to a real directory, for different numbers of appends per fsync.
fn bench_durable_append(c: &mut Criterion) {
    let dir = tempfile::tempdir().unwrap();
    let mut group = c.benchmark_group("durable_append");
    group.sample_size(20);
    for appends in [8, 64] {
        group.throughput(Throughput::Elements(appends));
        let (mut engine, _) = Options::default().create(true).open(dir.path()).unwrap();
        group.bench_function(BenchmarkId::from_parameter(appends), |b| {
            b.iter(|| {
                for _ in 0..appends {
                    append(&mut engine, "k0");
                }
                engine.sync(system::now()).unwrap();
            });
        });
    }
    group.finish();
}

criterion_group!(
    benches,
    bench_append,
    bench_tail_read,
    bench_catch_up_read,
    bench_offset_commit,
    bench_durable_append
);
criterion_main!(benches);
