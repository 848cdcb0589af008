//! Deterministic scenarios for replicas and a store. They use a virtual clock, and only the faults
//! that a test injects.

mod catch_up;
mod message_loss;
mod pacing;
mod petabyte;
mod simulation;
