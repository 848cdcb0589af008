//! Shared logic of admin requests. Each runs a compare-and-swap loop: it takes a read barrier,
//! validates against the metadata image, and proposes a write batch that is conditional on the
//! state it validated.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use kafka_protocol::error::ResponseError;
use straum_engine::{Outcome, WriteBatch};
use tokio::time::{Instant, timeout_at};

use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::ApiError;
use crate::broker::WriteError;
use crate::broker::handle::BrokerError;
use crate::limits::per_user::FairLockGuard;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::MAX_TOTAL_PARTITIONS;

/// The maximum request timeout, in milliseconds. Also used for requests without a timeout field.
pub(super) const MAX_TIMEOUT_MS: i32 = 25_000;

/// The minimum request timeout, in milliseconds. Kafka clients send 0 to mean "do not wait", and
/// expect no error.
const MIN_TIMEOUT_MS: i32 = 5_000;

/// A conflict that takes longer than this to arrive is not retried. The client may meanwhile have
/// made the change at another broker, and then undone it.
const MAX_RETRIED_ATTEMPT: Duration = Duration::from_secs(3);

/// The timeout of the read barrier if the client has disconnected. It is short for the same reason
/// as [`MAX_RETRIED_ATTEMPT`].
const ABANDONED_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of changes in flight per request.
const MAX_CONCURRENT_CHANGES: usize = 2_000;

/// The memory of a change in flight, in bytes: its future, its job and a typical write batch.
const CHANGE_BYTES: usize = 2 * 1024;

/// The size above which a write batch needs memory of its own, in bytes.
const TYPICAL_WRITE_BYTES: usize = 512;

/// The size above which a broker has only one admin write batch in flight, in bytes.
const MAX_SMALL_WRITE_BYTES: usize = 16 * 1024;

/// The maximum number of users, quotas or ACL bindings that one write batch changes.
pub(super) const MAX_CHANGES_PER_WRITE: usize = 1_000;

/// Returns the Kafka error code of a result, which is 0 for success.
pub(super) fn error_code<T>(result: &Result<T, ApiError>) -> i16 {
    result.as_ref().err().map_or(0, |failure| failure.error.code())
}

/// A change that the journal has applied.
pub(super) struct AppliedChange<T> {
    /// The value that was planned with the write batch.
    value: T,
    /// The outcome of each command.
    pub(super) outcomes: Vec<Outcome>,
}

/// An admin request that has passed its read barrier. The barrier keeps errors and no-ops, which
/// propose nothing, from being based on a stale image.
pub(super) struct AdminOperation<'a> {
    call: &'a ApiCall,
    image: Arc<MetadataImage>,
    deadline: Instant,
}

impl<'a> AdminOperation<'a> {
    pub(super) async fn start(call: &'a ApiCall, timeout_ms: i32) -> Result<Self, CloseConnection> {
        let timeout_ms = timeout_ms.clamp(MIN_TIMEOUT_MS, MAX_TIMEOUT_MS).unsigned_abs();
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
        let started_at = Instant::now();
        let image = call.read_barrier().await?;
        let is_disconnected = call.context.connection_state.disconnected.initialized();
        let barrier_deadline =
            if is_disconnected { started_at + ABANDONED_TIMEOUT } else { deadline };
        if Instant::now() > barrier_deadline {
            return Err(CloseConnection("the request timed out waiting for the journal".into()));
        }
        Ok(Self { call, image, deadline })
    }

    /// Returns the metadata image as of the read barrier.
    pub(super) fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Calls `plan` to derive a write batch and a value from the image, proposes the write batch,
    /// and returns the value. After a conflict, replans from a newer image until the request times
    /// out.
    pub(super) async fn propose<T>(
        &self,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<T, ApiError> {
        self.propose_with_outcomes(plan).await.map(|applied| applied.value)
    }

    /// Like [`propose`](Self::propose), but also returns the outcome of each command.
    pub(super) async fn propose_with_outcomes<T>(
        &self,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<AppliedChange<T>, ApiError> {
        self.propose_from(Arc::clone(&self.image), None, plan).await
    }

    /// Like [`propose`](Self::propose), for a plan that is too costly to be made out of
    /// [turn](Self::wait_for_turn).
    pub(super) async fn propose_large<T>(
        &self,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<T, ApiError> {
        let turn = Some(self.wait_for_turn().await?);
        Ok(self.propose_from(self.call.server.broker.image(), turn, plan).await?.value)
    }

    async fn propose_from<T>(
        &self,
        mut image: Arc<MetadataImage>,
        mut turn: Option<FairLockGuard<'a>>,
        plan: impl Fn(&MetadataImage) -> Result<(WriteBatch, T), ApiError>,
    ) -> Result<AppliedChange<T>, ApiError> {
        let broker = &self.call.server.broker;
        loop {
            // A deleted user's ACLs remain, so without this check a retry could recreate the user.
            image = self.call.check_user_exists(image).map_err(|CloseConnection(reason)| {
                ApiError::new(ResponseError::ClusterAuthorizationFailed, reason)
            })?;
            let (batch, value) = plan(&image)?;

            let bytes = batch.size_bytes();
            let account = self.call.scope.memory.account();
            let is_covered = turn.is_some() || bytes <= TYPICAL_WRITE_BYTES;
            let may_reserve = !is_covered && bytes <= MAX_SMALL_WRITE_BYTES;
            // The write batch's buffer may have twice the capacity that it uses.
            let memory = may_reserve.then(|| account.try_reserve_spare(2 * bytes)).flatten();
            if !is_covered && memory.is_none() {
                drop((batch, value));
                turn = Some(self.wait_for_turn().await?);
                image = broker.image();
                continue;
            }

            if batch.is_empty() {
                return Ok(AppliedChange { value, outcomes: Vec::new() });
            }

            let retry_deadline = self.deadline.min(Instant::now() + MAX_RETRIED_ATTEMPT);
            let proposed = broker.propose_with(|_| (batch, memory)).await;
            let timed_out = |error: BrokerError| {
                ApiError::new(ResponseError::RequestTimedOut, error.to_string())
            };
            match proposed.map(|(_, result)| result).map_err(timed_out)? {
                Ok(outcomes) if outcomes == [Outcome::TooManyPartitions] => {
                    return Err(partition_limit_error());
                }
                Ok(outcomes) => return Ok(AppliedChange { value, outcomes }),
                // The operation keeps its first image while it retries.
                Err(WriteError::Conflict)
                    if Instant::now() < retry_deadline
                        && !self.call.context.connection_state.disconnected.initialized()
                        && self.call.server.limits.memory.check_may_wait().is_ok() =>
                {
                    image = broker.image();
                }
                Err(error) => return Err(ApiError::new(error.error_code(), error.to_string())),
            }
        }
    }

    /// Waits until no other large write batch is in flight. A small request can rewrite a large
    /// register, and concurrent rewrites would fill the memory and the journal's queue, only to
    /// conflict with each other.
    async fn wait_for_turn(&self) -> Result<FairLockGuard<'a>, ApiError> {
        let server = &self.call.server;
        let user = self.call.context.client.user_hash();
        // A user's first waiting request may use more memory, so that a user who floods the broker
        // fails only that user's own requests.
        let memory = &server.limits.memory;
        let may_wait = memory.check_may_wait().is_ok()
            || memory.may_wait_with_priority() && !server.large_admin_write.is_wanted_by(user);
        let deadline = if may_wait { self.deadline } else { Instant::now() };
        timeout_at(deadline, server.large_admin_write.lock(user)).await.map_err(|_| {
            ApiError::new(ResponseError::RequestTimedOut, "too many large changes are in progress")
        })
    }
}

/// Runs the changes of one request concurrently, so that they commit together. Returns their
/// results in order.
pub(super) async fn run_concurrently<F: Future>(
    call: &ApiCall,
    changes: Vec<impl FnOnce() -> F>,
) -> Result<Vec<F::Output>, CloseConnection> {
    call.reserve(changes.len().min(MAX_CONCURRENT_CHANGES) * CHANGE_BYTES).await?;
    let mut results = Vec::with_capacity(changes.len());
    let mut running = FuturesOrdered::new();
    for start in changes {
        if running.len() == MAX_CONCURRENT_CHANGES {
            results.extend(running.next().await);
        }
        running.push_back(start());
    }
    while let Some(result) = running.next().await {
        results.push(result);
    }
    Ok(results)
}

/// Checks the size of a request that is applied atomically.
pub(super) fn check_change_count(changes: usize) -> Result<(), ApiError> {
    if changes <= MAX_CHANGES_PER_WRITE {
        return Ok(());
    }
    let reason = format!(
        "the request has more than {MAX_CHANGES_PER_WRITE} entries: send them in several requests"
    );
    Err(ApiError::new(ResponseError::PolicyViolation, reason))
}

pub(super) fn partition_limit_error() -> ApiError {
    let reason = format!("the cluster would exceed its limit of {MAX_TOTAL_PARTITIONS} partitions");
    ApiError::new(ResponseError::PolicyViolation, reason)
}
