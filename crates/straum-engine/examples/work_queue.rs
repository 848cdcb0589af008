//! A work queue: jobs are appended to a log, and a worker processes them in order and commits its
//! offset. Run it repeatedly and interrupt it at any point with Ctrl-C: no job is lost, and no job
//! whose offset was committed runs again.
//!
//!     cargo run -p straum-engine --example work_queue

#![allow(clippy::print_stdout, reason = "the example prints its progress")]

use std::error::Error;

use straum_engine::{Options, ReadBudget, system};

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join("straum-work-queue");
    let (mut engine, report) = Options::default().create(true).open(&dir)?;
    println!(
        "data directory: {} ({})",
        dir.display(),
        if report.created { "created" } else { "reopened" }
    );

    for job in ["wash", "peel", "cook"] {
        engine.append("jobs", job.as_bytes())?;
    }
    engine.sync(system::now())?;

    // Resume from the committed offset.
    let mut next =
        engine.committed_offset("worker", "jobs").map_or(0, |committed| committed.offset);
    while let Some(read) = engine.read("jobs", next, 4096, &mut ReadBudget::new(4096, 0)) {
        for job in &read.fetch()? {
            println!("job {}: {}", job.offset, String::from_utf8_lossy(job.bytes));
            next = job.offset + 1;
        }
        engine.commit_offset("worker", "jobs", next)?;
        engine.sync(system::now())?;
    }
    println!("{next} jobs processed");
    Ok(())
}
