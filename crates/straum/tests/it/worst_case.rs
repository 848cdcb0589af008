//! Sends the worst cases of every request, which `requests` derives from the table of APIs. The
//! tests here send small ones to an in-process broker; `attack` sends large ones to a process.

mod attack;
mod batches;
mod bystander;
mod delivery;
mod fixture;
mod hints;
mod report;
mod requests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::messages::ApiKey;
use straum_broker::api::APIS;
use straum_broker::api::server::ServerState;
use straum_broker::limits::allotments::MemoryAllotments;
use tokio::time::timeout;

use self::fixture::{Fixture, Scale};
use self::requests::{Case, Shape, cases};
use crate::common::{Client, in_memory_server};
use crate::malformed_requests::abort_on_broker_panic;

async fn small_fixture() -> (Arc<ServerState>, Fixture) {
    let server = in_memory_server();
    let scale =
        Scale { groups: 10, partitions: 500, large_bytes: 33_000, max_batch_bytes: 200_000 };
    let fixture = Fixture::create(scale, async || Client::new(&server)).await;
    (server, fixture)
}

/// Returns the size of the response, or `None` if the broker closed the connection.
async fn send(server: &Arc<ServerState>, fixture: &Fixture, case: Case) -> Option<usize> {
    let mut client = Client::new(server);
    client.send_ignoring_errors(&case.encode(fixture)).await;
    let response = timeout(Duration::from_secs(30), client.receive()).await;
    Some(response.unwrap_or_else(|_| panic!("{case} has no response"))?.len())
}

#[tokio::test]
#[ignore = "slow"]
async fn broker_survives_every_shape_of_every_request() {
    abort_on_broker_panic();
    let (server, mut fixture) = small_fixture().await;
    for api in APIS {
        let sent = cases(api).into_iter().zip(1..).map(|(case, seed)| {
            let seed = if case.shape == Shape::Extreme { 0 } else { seed };
            let response = send(&server, &fixture, Case { seed, max_elements: 4, ..case });
            // Some requests wait for as long as they ask to, and `acks=0` has no response.
            timeout(Duration::from_millis(100), response)
        });
        join_all(sent).await;
    }
    assert_eq!(fixture.is_intact(&mut Client::new(&server)).await, Some(true));
}

/// The attack must reach the limits: a request beyond them costs the broker next to nothing.
#[tokio::test]
#[ignore = "slow"]
async fn shrunk_requests_are_just_within_the_limit_on_elements() {
    let (server, fixture) = small_fixture().await;
    let max_batch_bytes = MemoryAllotments::default().max_batch_bytes();
    let keys = [ApiKey::Metadata, ApiKey::OffsetCommit, ApiKey::CreateTopics];
    for api in APIS.iter().filter(|api| keys.contains(&api.key)) {
        let repeated = cases(api).into_iter().find(|case| case.shape == Shape::Repeated);
        let mut case = Case { max_bytes: usize::MAX, ..repeated.unwrap() };
        case.shrink_to_limits(&fixture, max_batch_bytes);
        assert!(send(&server, &fixture, case).await.is_some(), "{case}");
        case.max_elements += case.max_elements / 50;
        assert_eq!(send(&server, &fixture, case).await, None, "{case}");
    }
}

#[tokio::test]
async fn bombs_are_valid_batches() {
    let mut client = Client::new(&in_memory_server());
    let bombs = batches::bombs(100_000);
    assert_eq!(bombs.len(), 6);
    for bomb in &bombs[..5] {
        assert_eq!(client.produce("t", bomb.clone()).await.error_code, 0);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn repeating_an_element_does_not_repeat_its_state_in_the_response() {
    const ELEMENTS: usize = 40;
    /// Enough for an error code and a message.
    const BYTES_PER_ELEMENT: usize = 300;
    let (server, fixture) = small_fixture().await;
    let mut amplified = Vec::new();
    // A Fetch response has a size limit of its own, and JoinGroup waits for other members.
    let apis = APIS.iter().filter(|api| !matches!(api.key, ApiKey::Fetch | ApiKey::JoinGroup));
    for case in apis.flat_map(cases) {
        if !matches!(case.shape, Shape::Repeated | Shape::Disguised | Shape::Null) {
            continue;
        }
        let Some(once) = send(&server, &fixture, Case { max_elements: 1, ..case }).await else {
            assert_eq!(case.shape, Shape::Null, "{case} is malformed"); // Not all are nullable.
            continue;
        };
        let many = send(&server, &fixture, Case { max_elements: ELEMENTS, ..case }).await;
        if many.is_some_and(|many| many > 2 * once + ELEMENTS * BYTES_PER_ELEMENT) {
            amplified.push(format!("{case}: {once} bytes, then {many:?}"));
        }
    }
    assert!(amplified.is_empty(), "{amplified:#?}");
}
