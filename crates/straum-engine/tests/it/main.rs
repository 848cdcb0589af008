//! All tests of the engine from outside, in one program: it is linked once.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test may fail")]

mod bases;
mod common;
mod copies;
mod corruption;
mod crashes;
mod format;
mod model;
mod objects;
mod random_crashes;
mod room;
mod search;
mod threads;
mod topics;
mod transactions;
