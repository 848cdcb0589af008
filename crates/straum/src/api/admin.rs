//! The common part of admin requests. Each is a compare-and-swap loop: it takes a read barrier, validates
//! against the image, and proposes a batch that is conditional on what it validated.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use kafka_protocol::error::ResponseError;
use straum_engine::{Outcome, WriteBatch};
use tokio::time::Instant;

use super::call::{Call, CloseConnection};
use crate::broker::WriteError;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::MAX_TOTAL_PARTITIONS;

/// The timeout of requests that carry none, and the upper bound of all others, in milliseconds.
pub(super) const MAX_TIMEOUT_MS: i32 = 25_000;

/// The lower bound of timeouts. Kafka's clients send 0 to mean "do not wait", and expect no error.
const MIN_TIMEOUT_MS: i32 = 5_000;

/// Bounds the memory of one request, which may name 500,000 resources.
const MAX_CONCURRENT_CHANGES: usize = 10_000;

/// An error code and its message.
pub(super) type ApiError = (ResponseError, String);

/// An admin request after its read barrier. Errors and no-ops propose nothing, so only the barrier
/// keeps them from being derived from a stale image.
pub(super) struct Admin<'a> {
    call: &'a Call,
    image: Arc<MetadataImage>,
    deadline: Instant,
}

impl<'a> Admin<'a> {
    pub(super) async fn begin(call: &'a Call, timeout_ms: i32) -> Result<Self, CloseConnection> {
        let timeout_ms = timeout_ms.clamp(MIN_TIMEOUT_MS, MAX_TIMEOUT_MS).unsigned_abs();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
        Ok(Self { call, image: call.barrier().await?, deadline })
    }

    /// The image after the barrier.
    pub(super) fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Proposes the batch that `plan` derives from the image, and returns the value planned with
    /// it. After a conflict it plans again from a newer image, until the request's timeout.
    pub(super) async fn change<T>(
        &self,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<T, ApiError> {
        self.change_with_outcomes(plan).await.map(|(value, _)| value)
    }

    /// Like [`change`](Self::change), and also returns the outcome of each command.
    pub(super) async fn change_with_outcomes<T>(
        &self,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<(T, Vec<Outcome>), ApiError> {
        let broker = &self.call.server.broker;
        let mut image = Arc::clone(&self.image);
        loop {
            let (batch, value) = plan(&image)?;
            if batch.is_empty() {
                return Ok((value, Vec::new()));
            }
            match broker.propose(batch).await {
                Ok(outcomes) if outcomes == [Outcome::TooManyPartitions] => {
                    return Err(too_many_partitions());
                }
                Ok(outcomes) => return Ok((value, outcomes)),
                Err(WriteError::Conflict) if Instant::now() < self.deadline => {
                    image = broker.image();
                }
                Err(error) => return Err((error.error_code(), error.to_string())),
            }
        }
    }
}

/// Runs the changes of one request concurrently, so that they share entries of the journal. Returns
/// their results in order.
pub(super) async fn concurrently<F: Future>(changes: Vec<impl FnOnce() -> F>) -> Vec<F::Output> {
    let (mut results, mut running) = (Vec::with_capacity(changes.len()), FuturesOrdered::new());
    for start in changes {
        if running.len() == MAX_CONCURRENT_CHANGES {
            results.extend(running.next().await);
        }
        running.push_back(start());
    }
    while let Some(result) = running.next().await {
        results.push(result);
    }
    results
}

pub(super) fn too_many_partitions() -> ApiError {
    let reason = format!("the cluster would exceed its limit of {MAX_TOTAL_PARTITIONS} partitions");
    (ResponseError::PolicyViolation, reason)
}
