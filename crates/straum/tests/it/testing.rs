//! The broker that other programs' tests have in their own process.

use std::net::TcpStream;

use straum::testing::TestBroker;

use crate::common::{ANYONE, Client, batch, batches};

async fn client(broker: &TestBroker) -> Client {
    Client::on(tokio::net::TcpStream::connect(broker.bootstrap()).await.unwrap())
}

#[tokio::test]
async fn a_test_has_brokers_of_its_own_and_each_keeps_its_records_to_itself() {
    let (one, other) = (TestBroker::start(), TestBroker::start());
    let produced = client(&one).await.produce("t", batch(ANYONE, &[(1, None, "a")])).await;
    assert_eq!((produced.error_code, produced.base_offset), (0, 0));
    let (error, end, records) = client(&one).await.fetch("t", 0).await;
    assert_eq!((error, end, batches(&records).count()), (0, 1, 1));
    client(&other).await.create("t", 1, &[]).await;
    assert_eq!(client(&other).await.fetch("t", 0).await.1, 0);
}

#[test]
fn a_broker_of_a_test_is_gone_when_it_is_dropped_though_clients_are_connected() {
    let broker = TestBroker::start();
    let address = broker.bootstrap();
    let _client = TcpStream::connect(&address).unwrap();
    drop(broker);
    assert!(TcpStream::connect(address).is_err());
}
