//! The engine's integration tests, in one binary so that they are linked only once.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "tests may panic")]

mod admin;
mod common;
mod compaction;
mod corruption;
mod crashes;
mod data_tables;
mod disk_space;
mod format;
mod full_disk;
mod model;
mod objects;
mod producer_state;
mod random_crashes;
mod search;
mod segment_objects;
mod shares;
mod threads;
mod topics;
mod transactions;
mod unreadable;
mod wal_refs;
