//! Uploads runs, data objects and segments, retrying until each exists. All replicas put the same
//! bytes at a given location, so the order and number of puts do not matter.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::store_latency::StoreLatency;
use super::{Effect, PutResponse};
use crate::objects::location::ObjectLocation;

#[derive(Debug, Default)]
pub(super) struct UploadTracker {
    in_flight: BTreeMap<ObjectLocation, PendingUpload>,
}

#[derive(Debug)]
struct PendingUpload {
    bytes: Bytes,
    /// The time of the next retry, if one is scheduled.
    retry_at_ns: Option<u64>,
    attempts: u32,
}

/// Returns the time at which a run upload is retried if there is no response. Other uploads always
/// get a response.
fn retry_deadline_ns(
    location: ObjectLocation,
    attempts: u32,
    now_ns: u64,
    latency: &mut StoreLatency,
) -> Option<u64> {
    let is_run = matches!(location, ObjectLocation::Run(_));
    is_run.then(|| now_ns + latency.round_trip.timeout_ns(attempts, &mut latency.rng))
}

impl UploadTracker {
    pub(super) fn put(
        &mut self,
        location: ObjectLocation,
        bytes: Bytes,
        now_ns: u64,
        latency: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        effects.push(Effect::Put { location, bytes: bytes.clone() });
        let retry_at_ns = retry_deadline_ns(location, 1, now_ns, latency);
        self.in_flight.insert(location, PendingUpload { bytes, retry_at_ns, attempts: 1 });
    }

    /// Stops retrying an upload that is no longer needed.
    pub(super) fn cancel(&mut self, location: ObjectLocation) {
        self.in_flight.remove(&location);
    }

    /// Handles the response to a put. Returns whether it completed the upload.
    pub(super) fn handle_response(
        &mut self,
        location: ObjectLocation,
        response: PutResponse,
        now_ns: u64,
        latency: &mut StoreLatency,
    ) -> bool {
        if matches!(response, PutResponse::Created | PutResponse::AlreadyExists) {
            return self.in_flight.remove(&location).is_some();
        }
        if let Some(upload) = self.in_flight.get_mut(&location) {
            let backoff_ns = latency.round_trip.timeout_ns(upload.attempts, &mut latency.rng);
            upload.retry_at_ns = Some(now_ns + backoff_ns);
        }
        false
    }

    pub(super) fn retry_overdue(
        &mut self,
        now_ns: u64,
        latency: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        for (location, upload) in &mut self.in_flight {
            if upload.retry_at_ns.take_if(|at_ns| *at_ns <= now_ns).is_some() {
                upload.attempts += 1;
                upload.retry_at_ns = retry_deadline_ns(*location, upload.attempts, now_ns, latency);
                effects.push(Effect::Put { location: *location, bytes: upload.bytes.clone() });
            }
        }
    }

    pub(super) fn next_timeout_ns(&self) -> Option<u64> {
        self.in_flight.values().filter_map(|upload| upload.retry_at_ns).min()
    }
}
