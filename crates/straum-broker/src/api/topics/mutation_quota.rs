//! Enforces `controller_mutation_rate` (KIP-599) for the topics of one request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use tokio::time::Instant;

use crate::api::call::ApiCall;
use crate::api::errors::ApiError;
use crate::api::throttle::Quota;
use crate::metadata::client_quotas::QuotaKind;

/// The mutation quota of one request.
pub(crate) struct MutationQuota<'a> {
    quota: Option<Quota<'a>>,
    /// Whether topics are rejected while the quota is exhausted. Older clients do not know the
    /// error, so their changes are applied and they are only throttled.
    is_strict: bool,
    throttled_until: Mutex<Option<Instant>>,
}

impl<'a> MutationQuota<'a> {
    pub(crate) fn new(call: &'a ApiCall, is_strict: bool) -> Self {
        let quota =
            Quota::find(call, &call.server.broker.image(), QuotaKind::ControllerMutationRate);
        Self { quota, is_strict, throttled_until: Mutex::default() }
    }

    /// Returns a function that charges the partitions of one topic. It charges only once, even if
    /// the change is planned again after a conflict.
    pub(crate) fn for_topic(&self) -> impl Fn(u32) -> Result<(), ApiError> {
        let is_charged = AtomicBool::new(false);
        move |partitions| match &self.quota {
            Some(quota) if !is_charged.swap(true, Ordering::Relaxed) => {
                self.charge(quota, partitions.into())
            }
            _ => Ok(()),
        }
    }

    fn charge(&self, quota: &Quota<'_>, partitions: u64) -> Result<(), ApiError> {
        let time = if self.is_strict {
            quota.try_charge(partitions).err().unwrap_or_default()
        } else {
            quota.charge(partitions)
        };
        if time.is_zero() {
            return Ok(());
        }
        *self.throttled_until.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Instant::now() + time);
        let reason =
            "the controller_mutation_rate quota is exhausted: retry after the throttle time";
        if self.is_strict {
            Err(ApiError::new(ResponseError::ThrottlingQuotaExceeded, reason))
        } else {
            Ok(())
        }
    }

    /// Mutes the connection for the rest of the throttle time, and returns `throttle_time_ms`.
    pub(crate) fn throttle(&self) -> i32 {
        let Some(quota) = &self.quota else { return 0 };
        self.remaining_time().map_or(0, |time| quota.throttle(time))
    }

    /// Counts a throttled request in the metrics, without muting its connection.
    pub(crate) fn record_throttle(&self) {
        if let Some(quota) = &self.quota
            && let Some(time) = self.remaining_time()
        {
            quota.record_throttle(time);
        }
    }

    /// Returns the rest of the throttle time, or `None` if the request was not throttled.
    fn remaining_time(&self) -> Option<Duration> {
        let until = (*self.throttled_until.lock().unwrap_or_else(PoisonError::into_inner))?;
        Some(until.saturating_duration_since(Instant::now()))
    }
}
