//! Puts runs and objects into the store, each until it is there. All replicas put the same bytes at a place, so it does
//! not matter which one was first, or how often.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::store_latency::StoreLatency;
use super::{Effect, PutAnswer};
use crate::objects::place::StorePlace;

#[derive(Debug, Default)]
pub(super) struct Uploads {
    under_way: BTreeMap<StorePlace, Upload>,
}

#[derive(Debug)]
struct Upload {
    bytes: Arc<[u8]>,
    /// The time at which it is put again, if that is due.
    again_at_ns: Option<u64>,
    attempts: u32,
}

/// The time at which a run is put again if no answer comes. For an object there is always an answer.
fn patience_ns(
    place: StorePlace,
    attempts: u32,
    now_ns: u64,
    store: &mut StoreLatency,
) -> Option<u64> {
    let is_run = matches!(place, StorePlace::Run(_));
    is_run.then(|| now_ns + store.trip.timeout_ns(attempts, &mut store.random))
}

impl Uploads {
    pub(super) fn put(
        &mut self,
        place: StorePlace,
        bytes: Arc<[u8]>,
        now_ns: u64,
        store: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        effects.push(Effect::Put { place, bytes: Arc::clone(&bytes) });
        let again_at_ns = patience_ns(place, 1, now_ns, store);
        self.under_way.insert(place, Upload { bytes, again_at_ns, attempts: 1 });
    }

    /// Notes an answer. Returns whether the upload is finished by it.
    pub(super) fn answered(
        &mut self,
        place: StorePlace,
        answer: PutAnswer,
        now_ns: u64,
        store: &mut StoreLatency,
    ) -> bool {
        if answer != PutAnswer::Unknown {
            return self.under_way.remove(&place).is_some();
        }
        if let Some(upload) = self.under_way.get_mut(&place) {
            let pause_ns = store.trip.timeout_ns(upload.attempts, &mut store.random);
            upload.again_at_ns = Some(now_ns + pause_ns);
        }
        false
    }

    pub(super) fn retry_due(
        &mut self,
        now_ns: u64,
        store: &mut StoreLatency,
        effects: &mut Vec<Effect>,
    ) {
        for (place, upload) in &mut self.under_way {
            if upload.again_at_ns.take_if(|at_ns| *at_ns <= now_ns).is_some() {
                upload.attempts += 1;
                upload.again_at_ns = patience_ns(*place, upload.attempts, now_ns, store);
                effects.push(Effect::Put { place: *place, bytes: Arc::clone(&upload.bytes) });
            }
        }
    }

    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        self.under_way.values().filter_map(|upload| upload.again_at_ns).min()
    }
}
