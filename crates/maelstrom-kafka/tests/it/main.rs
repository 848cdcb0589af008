//! Tests of the binary and its state machine, combined in one test binary so that they link once.

#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a test may fail")]

mod binary;
mod cluster;
mod harness;
mod malformed;
mod process;
mod seeds;
mod simulation;
mod specification;
mod transcripts;
