//! A broker that Kafka's clients connect to unmodified. It syncs before it acknowledges.
//!
//! A request passes `net/connection.rs`, which cuts off its frame, and `requests.rs`, the table of what is served. Its file in
//! `requests/` decodes it and gives a job to the broker's thread (`broker/thread.rs`). That thread runs all jobs that wait, syncs
//! once, and lets the responses go. `docs/kafka.md` lists what is served.
//!
//! Tests of other programs can have a broker in their own process: [`testing::TestBroker`]. All else in this library is for the
//! program `straum-server`, its tests and its fuzzers, and has no stable interface.

pub mod api;
pub mod broker;
pub mod cli;
pub mod compaction;
pub mod console;
pub mod groups;
pub mod journal;
pub mod metadata;
pub mod metrics;
pub mod net;
pub mod protocol;
pub mod server;
pub mod storage;
pub mod testing;
