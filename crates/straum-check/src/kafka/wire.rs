//! The subset of the Kafka protocol that the checker's clients need. It knows nothing of a run, and
//! never retries a request.

pub(super) mod batch;
pub(super) mod codec;
pub(super) mod compacted;
pub(super) mod connection;
pub(super) mod errors;
pub(super) mod probe;
pub(super) mod requests;
