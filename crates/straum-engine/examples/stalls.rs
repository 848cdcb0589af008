//! Measures worst-case append latency while segments are being sorted, write amplification, and
//! memory per log. Appends `PAYLOADS` 10-byte payloads spread over `LOGS` logs, with one fsync per
//! 1,000 appends.
//!
//!     cargo run --release -p straum-engine --example stalls -- DIR LOGS PAYLOADS

#![allow(clippy::print_stdout, clippy::cast_precision_loss, reason = "a developer tool")]

use std::error::Error;
use std::fs;
use std::time::{Duration, Instant};

use straum_engine::{Options, system};

const APPENDS_PER_SYNC: u64 = 1_000;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut next_argument = || arguments.next().ok_or("usage: stalls DIR LOGS PAYLOADS");
    let dir = next_argument()?;
    let log_count = next_argument()?.parse::<u64>()?;
    let payload_count = next_argument()?.parse::<u64>()?;
    let (mut engine, _) = Options::default().create(true).open(&dir)?;
    let before_bytes = read_proc_field("io", "wchar:")?;
    let mut received_bytes = 0;
    let mut max_append_latency = Duration::ZERO;
    let mut sync_latencies = Vec::new();
    let started = Instant::now();
    for n in 0..payload_count {
        let log_name = format!("k{}", n.wrapping_mul(0x9E37_79B9_7F4A_7C15) % log_count);
        let append_started = Instant::now();
        engine.append(&log_name, format!("{n:010}").as_bytes())?;
        max_append_latency = max_append_latency.max(append_started.elapsed());
        received_bytes += log_name.len() as u64 + 10;
        if n % APPENDS_PER_SYNC == APPENDS_PER_SYNC - 1 {
            let sync_started = Instant::now();
            engine.sync(system::now())?;
            sync_latencies.push(sync_started.elapsed());
        }
    }
    let elapsed = started.elapsed();
    sync_latencies.sort_unstable();
    let percentile = |per_mille: usize| {
        sync_latencies.get(sync_latencies.len() * per_mille / 1_000).copied().unwrap_or_default()
    };
    let written_bytes = read_proc_field("io", "wchar:")? - before_bytes;
    println!("{log_count} logs, {payload_count} payloads in {elapsed:.1?}");
    println!("longest append   {max_append_latency:.2?}");
    println!(
        "fsync            {:.2?} median, {:.2?} p99, {:.2?} p99.9",
        percentile(500),
        percentile(990),
        percentile(999)
    );
    println!("longest fsync    {:.2?}", sync_latencies.last().copied().unwrap_or_default());
    println!(
        "bytes written    {:.2} per byte received",
        written_bytes as f64 / received_bytes as f64
    );
    let peak_bytes = 1024 * read_proc_field("status", "VmHWM:")?;
    println!(
        "peak memory      {} MB, {:.0} bytes per log",
        peak_bytes >> 20,
        peak_bytes as f64 / log_count as f64
    );
    Ok(())
}

/// Reads a numeric field from `/proc/self/<file>`.
fn read_proc_field(file: &str, field: &str) -> Result<u64, Box<dyn Error>> {
    let text = fs::read_to_string(format!("/proc/self/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field)).ok_or("no such field")?;
    Ok(line.trim().trim_end_matches(" kB").trim().parse()?)
}
