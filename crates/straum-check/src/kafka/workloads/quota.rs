//! The `quota` fault. Quotas are cluster-wide, so a client injects it instead of each broker's
//! nemesis.

use std::io;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;

use crate::kafka::client::{Client, RESPONSE_TIMEOUT};
use crate::kafka::fault::{BrokerFaultKind, BrokerFaultStep};
use crate::kafka::state::SharedRunState;
use crate::kafka::wire::connection::CLIENT_ID;
use crate::kafka::wire::requests::topics::{ByteRates, alter_client_quotas};
use crate::time::Nanos;

/// How often the removal is repeated, since a delayed request may set the quotas again.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);

/// The range of produce quotas, in bytes per second.
const PRODUCE_RATES: Range<u32> = 500..5_000;

/// The fetch quota as a multiple of the produce quota, because many clients read each record.
const FETCH_RATE_FACTOR: f64 = 20.0;

/// Fails if the brokers do not let the checker alter its quotas.
pub(crate) fn require_support(run: &SharedRunState) -> io::Result<()> {
    match Client::new(run).call(&alter_client_quotas(CLIENT_ID, None), RESPONSE_TIMEOUT) {
        Ok(0) => Ok(()),
        _ => Err(io::Error::other("the quota fault requires AlterClientQuotas, which failed")),
    }
}

/// Sets and removes the quotas of all clients until the workload ends. `interval` is the mean
/// duration of both states.
pub(crate) fn run_rounds(run: &SharedRunState, interval: Nanos, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let kind = BrokerFaultKind::Quota;
    let alter = |rates| {
        let request = alter_client_quotas(CLIENT_ID, rates);
        Client::new(run).call_with_retry(&request, |code| vec![*code]).ok();
    };
    while !run.is_workload_over() {
        let detail = BrokerFaultStep::Inject(kind).to_string();
        let fault = run.record_fault_start(run.now(), kind.display_name(), detail, None);
        let produce = f64::from(rng.u32(PRODUCE_RATES));
        alter(Some(ByteRates { produce, fetch: FETCH_RATE_FACTOR * produce }));
        run.state().is_throttled = true;
        run.sleep_unless_workload_over(Duration::from_nanos(rng.u64(..=interval)) * 2);

        run.state().is_throttled = false;
        alter(None);
        // Connections stay muted until their clients time out.
        run.sleep_unless_workload_over(RESPONSE_TIMEOUT);
        run.record_fault_end(fault);

        let healthy_seconds = 2 * Duration::from_nanos(rng.u64(..=interval)).as_secs();
        for _ in 0..=healthy_seconds {
            run.sleep_unless_workload_over(REMOVAL_INTERVAL);
            alter(None);
            if run.is_workload_over() {
                return;
            }
        }
    }
}
