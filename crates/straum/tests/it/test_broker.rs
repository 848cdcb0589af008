//! Tests of `TestBroker`, the in-process broker for other projects' tests.

use std::net::TcpStream;

use straum::testing::TestBroker;

use crate::common::{Client, Fetched, NON_IDEMPOTENT, batch, iter_batches};

#[tokio::test]
async fn test_brokers_are_isolated() {
    let first = TestBroker::start();
    let second = TestBroker::start();
    let connect = async |broker: &TestBroker| Client::connect(broker.bootstrap()).await;
    let produced =
        connect(&first).await.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "a")])).await;
    assert_eq!((produced.error_code, produced.base_offset), (0, 0));
    let Fetched { error_code, high_watermark: end, records } =
        connect(&first).await.fetch("t", 0).await;
    assert_eq!((error_code, end, iter_batches(&records).count()), (0, 1, 1));
    connect(&second).await.create_topic("t", 1, &[]).await;
    assert_eq!(connect(&second).await.fetch("t", 0).await.high_watermark, 0);
}

#[test]
fn drop_stops_broker_despite_connected_clients() {
    let broker = TestBroker::start();
    let address = broker.bootstrap();
    let _client = TcpStream::connect(&address).unwrap();
    drop(broker);
    assert!(TcpStream::connect(address).is_err());
}
