//! All tests of the broker from outside, in one program: it is linked once.

#![allow(
    clippy::panic,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may fail, and says why"
)]

mod any_bytes;
mod common;
mod compaction;
mod compaction_crashes;
mod compaction_model;
mod compaction_under_way;
mod configs;
mod console;
mod faulty_broker;
mod faulty_store;
mod group_stories;
mod groups;
mod hostile;
mod image;
mod judged;
mod links;
mod logins;
mod long_responses;
mod planted_bugs;
mod process;
mod reported_faults;
mod rights;
mod secured;
mod shared;
mod shared_rights;
mod shared_transactions;
mod simulated;
mod store;
mod stories;
mod testing;
mod tls;
mod tokens;
mod topics_on_disk;
mod transactions;
mod transcripts;
mod versions;
mod write_path;
