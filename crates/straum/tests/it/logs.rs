//! The log of a broker process: its levels, their changes at run time, and the events of groups and
//! transactions. `audit.rs` tests the audit events.

use std::fs;

use futures_util::future::join_all;
use kafka_protocol::error::ResponseError::{
    ClusterAuthorizationFailed, InvalidConfig, InvalidRequest,
};
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use serde_json::Value;
use straum_protocol::acl::{Operation, ResourceType};
use tempfile::TempDir;

use crate::broker_process::{BrokerProcess, run_to_exit, serve_command};
use crate::common::{
    AclResource, Client, ConfigResource, Status, TxnProducer, alter_config_request,
    describe_configs_request, init_producer_id_request, join_group_request, str_bytes,
};

const LOGGERS: ConfigResource<'_> = ConfigResource::BrokerLogger("1");
const GROUPS: &str = "straum_broker.groups";
const TRANSACTIONS: &str = "straum_broker.transactions";

fn start(dir: &TempDir, options: &[&str]) -> BrokerProcess {
    BrokerProcess::start_in(dir.path(), &[&["--node-id=1"], options].concat())
}

/// Stops a broker, and returns a line for each event that has the field `key`: the event's level,
/// its message, and the values of those of `fields` that it has.
fn stop_and_read_events(broker: BrokerProcess, key: &str, fields: &[&str]) -> Vec<String> {
    let log = broker.stop().log;
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let lines = events.filter(|event| event["fields"].get(key).is_some()).map(|event| {
        let values = fields.iter().filter_map(|name| event["fields"].get(name));
        let values = [&event["level"], &event["fields"]["message"]].into_iter().chain(values);
        let texts = values.map(|value| value.as_str().map_or(value.to_string(), str::to_owned));
        texts.collect::<Vec<_>>().join(" | ")
    });
    lines.collect()
}

async fn level(client: &mut Client, logger: &str) -> String {
    client.describe_configs(LOGGERS).await.remove(logger).unwrap().value
}

#[tokio::test]
async fn directives_set_the_levels_of_loggers() {
    let dir = TempDir::new().unwrap();
    let mut command = serve_command();
    command.current_dir(&dir).args(["--listen=localhost:0", "--node-id=1"]);
    let directives = "info,straum_broker=warn,straum_broker::transactions=DEBUG";
    command.env("STRAUM_SERVER_LOG_LEVEL", directives);
    let mut broker = BrokerProcess::try_start(&mut command).unwrap();
    let mut client = broker.client().await;
    for (logger, expected) in [("root", "INFO"), (GROUPS, "WARN"), (TRANSACTIONS, "DEBUG")] {
        assert_eq!(level(&mut client, logger).await, expected);
    }
    client.consumer_heartbeat("g", "m", 0).await;
    TxnProducer::new(&mut client, "txn", 2).await;
    drop(client);
    let log = broker.stop().log;
    assert!(log.contains("transactional producer initialized"), "{log}");
    assert!(!log.contains("group epoch bumped"), "{log}");
}

#[test]
fn invalid_directive_is_a_usage_error() {
    for (directives, expected) in [
        ("info,tokio_postgres=debug", "unknown logger \"tokio_postgres\"; the loggers are root, "),
        ("straum_broker.groups=loud", "unknown level \"loud\""),
        ("straum_broker.groups", "expected LEVEL or LOGGER=LEVEL"),
        ("info,", "unknown level \"\""),
    ] {
        let exit = run_to_exit(serve_command().args(["--log-level", directives]));
        assert_eq!(exit.code, Some(2));
        assert!(exit.log.contains(expected), "{}", exit.log);
    }
}

#[tokio::test]
async fn levels_change_at_run_time_until_a_restart() {
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &[]);
    let mut client = broker.client().await;
    TxnProducer::new(&mut client, "before", 2).await;
    assert_eq!(client.set_config(LOGGERS, TRANSACTIONS, "DEBUG").await, Status::OK);
    assert_eq!(client.set_config(LOGGERS, "root", "FATAL").await, Status::OK);
    TxnProducer::new(&mut client, "during", 2).await;
    assert_eq!(client.reset_config(LOGGERS, TRANSACTIONS).await, Status::OK);
    assert_eq!(level(&mut client, TRANSACTIONS).await, "FATAL");
    TxnProducer::new(&mut client, "after", 2).await;
    drop(client);
    let expected = [
        "INFO | admin change | straum_broker.transactions=DEBUG",
        "INFO | admin change | root=FATAL",
        "DEBUG | transactional producer initialized | during",
        "INFO | admin change | straum_broker.transactions=(default)",
    ];
    assert_eq!(stop_and_read_events(broker, "message", &["details", "transactional_id"]), expected);

    let mut broker = start(&dir, &[]);
    assert_eq!(level(&mut broker.client().await, "root").await, "INFO");
}

#[tokio::test]
async fn invalid_change_of_levels_fails_as_in_kafka_and_changes_nothing() {
    const SET: i8 = 0;
    const DELETE: i8 = 1;
    const APPEND: i8 = 2;
    const SUBTRACT: i8 = 3;
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &[]);
    let mut client = broker.client().await;
    let valid = alter_config_request(LOGGERS, GROUPS, Some("DEBUG"));
    for (operation, logger, value, expected) in [
        (SET, "tokio_postgres", "DEBUG", InvalidConfig),
        (SET, "audit", "FATAL", InvalidConfig),
        (SET, "root", "OFF", InvalidConfig),
        (SET, "root", "debug", InvalidConfig),
        (DELETE, "unknown", "", InvalidConfig),
        (DELETE, "root", "", InvalidRequest),
        (APPEND, "root", "DEBUG", InvalidRequest),
        (SUBTRACT, "root", "DEBUG", InvalidRequest),
    ] {
        let mut request = valid.clone();
        let configs = &mut request.resources[0].configs;
        let invalid = configs[0].clone().with_config_operation(operation);
        configs.push(invalid.with_name(str_bytes(logger)).with_value(Some(str_bytes(value))));
        let error_code = client.call(&request, 1).await.responses[0].error_code;
        assert_eq!(error_code, expected.code(), "{operation} {logger} {value}");
    }
    for other in ["2", ""].map(ConfigResource::BrokerLogger) {
        let status = client.set_config(other, GROUPS, "DEBUG").await;
        assert_eq!(status.error_code, InvalidRequest.code());
        let described = client.call(&describe_configs_request(other), 4).await;
        assert_eq!(described.results[0].error_code, InvalidRequest.code());
    }
    let replaced = client.replace_configs(LOGGERS, &[(GROUPS, Some("DEBUG"))]).await;
    assert_eq!(replaced, InvalidRequest.code());
    assert_eq!(client.call(&valid.with_validate_only(true), 1).await.responses[0].error_code, 0);
    assert_eq!(level(&mut client, GROUPS).await, "INFO");
}

#[tokio::test]
async fn levels_require_permissions_on_the_cluster() {
    let dir = TempDir::new().unwrap();
    let restricted = ["--acls", "--super-user=admin"];
    let denied = ClusterAuthorizationFailed.code();
    let grant = async |operation| {
        let mut broker = start(&dir, &["--acls", "--super-user=ANONYMOUS"]);
        let cluster = AclResource::literal(ResourceType::Cluster, "kafka-cluster");
        broker.client().await.allow("User:ANONYMOUS", operation, cluster).await;
    };

    let mut broker = start(&dir, &restricted);
    let described = broker.client().await.call(&describe_configs_request(LOGGERS), 4).await;
    assert_eq!(described.results[0].error_code, denied);
    drop(broker);

    grant(Operation::DescribeConfigs).await;
    let mut broker = start(&dir, &restricted);
    let mut client = broker.client().await;
    assert_eq!(client.set_config(LOGGERS, "root", "DEBUG").await.error_code, denied);
    assert_eq!(level(&mut client, "root").await, "INFO");
    drop(broker);

    grant(Operation::AlterConfigs).await;
    let mut broker = start(&dir, &restricted);
    assert_eq!(broker.client().await.set_config(LOGGERS, "root", "DEBUG").await, Status::OK);
}

#[tokio::test]
async fn every_logger_is_documented() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/monitoring.md");
    let page = fs::read_to_string(page).unwrap();
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &[]);
    let loggers = broker.client().await.describe_configs(LOGGERS).await;
    for logger in loggers.keys() {
        assert!(page.contains(&format!("\n| `{logger}` |")), "{logger}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn classic_rebalance_is_logged_once_with_its_reason() {
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &[]);
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(broker.client().await);
    }
    let delay = "group.initial.rebalance.delay.ms";
    assert_eq!(clients[0].set_config(ConfigResource::Cluster, delay, "2000").await, Status::OK);
    let request = join_group_request("g").with_reason(Some(str_bytes("starting\nup")));
    let joins = clients.iter_mut().map(async |client| {
        let member_id = client.call(&request, 9).await.member_id;
        client.call(&request.clone().with_member_id(member_id), 9).await
    });
    let joined = join_all(joins).await;
    let member = MemberIdentity::default().with_member_id(joined[0].member_id.clone());
    let member = member.with_reason(Some(str_bytes(&"x".repeat(1_000))));
    assert_eq!(clients[0].leave_group("g", member).await, 0);
    broker.wait_for_log("group is empty");
    drop(clients);

    let expected = [
        "INFO | preparing to rebalance | 0 | a member joined | starting\nup",
        "INFO | group stabilized | 1 | 3",
        &format!("INFO | preparing to rebalance | 1 | a member left | {}", "x".repeat(255)),
        "INFO | group member expired | a member did not rejoin in time",
        "INFO | group member expired | a member did not rejoin in time",
        "INFO | group is empty | 2",
    ];
    let fields = ["generation", "members", "reason", "client_reason"];
    assert_eq!(stop_and_read_events(broker, "group", &fields), expected);
}

#[tokio::test]
async fn epoch_bumps_are_logged_with_their_reasons() {
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &[]);
    let mut client = broker.client().await;
    let epoch = client.consumer_heartbeat("g", "m", 0).await.member_epoch;
    let share_epoch = client.share_heartbeat("q", "s", 0).await.member_epoch;
    client.consumer_heartbeat("g", "m", epoch).await;
    client.create_topic("t", 1, &[]).await;
    client.consumer_heartbeat("g", "m", epoch).await;
    client.share_heartbeat("q", "s", share_epoch).await;
    client.consumer_heartbeat("g", "m", -1).await;
    client.share_heartbeat("q", "s", -1).await;
    drop(client);
    let expected = [
        "INFO | group epoch bumped | g | 2 | 1 | a member joined | m",
        "INFO | group epoch bumped | q | 2 | 1 | a member joined | s",
        "INFO | group epoch bumped | g | 3 | 1 | the partitions to assign changed",
        "INFO | group epoch bumped | q | 3 | 1 | the partitions to assign changed | s",
        "INFO | group epoch bumped | g | 4 | 0 | a member left | m",
        "INFO | group epoch bumped | q | 4 | 0 | a member left | s",
    ];
    let fields = ["group", "epoch", "members", "reason", "member_id"];
    assert_eq!(stop_and_read_events(broker, "group", &fields), expected);
}

#[tokio::test]
async fn transitions_of_transactions_are_logged_without_records() {
    for storage in ["--data-dir=data", "--store=memory:"] {
        let dir = TempDir::new().unwrap();
        let mut broker = start(&dir, &[storage, "--log-level=trace"]);
        let mut client = broker.client().await;
        client.create_topic("t", 1, &[]).await;
        let mut old = TxnProducer::new(&mut client, "txn", 1).await;
        old.send(&mut client, "t", "confidential").await;
        assert_eq!(old.stage_offset(&mut client, 1, -1).await, 0);
        let mut new = TxnProducer::new(&mut client, "txn", 2).await;
        assert_ne!(old.add_partition(&mut client, "t").await, 0);
        for _ in 0..2 {
            new.send(&mut client, "t", "confidential").await;
        }
        assert_eq!(new.end_txn(&mut client, true).await, 0);
        drop(client);
        broker.wait_for_log("transaction committed");
        assert!(!broker.log().contains("confidential"));

        let expected = [
            "DEBUG | transactional producer initialized | 0",
            "DEBUG | transaction began | 0",
            "DEBUG | partition added to a transaction | 0 | t-0",
            "DEBUG | group added to a transaction | 0 | g",
            "DEBUG | transaction aborted | 0 | 0",
            "DEBUG | transactional producer initialized | 1",
            "DEBUG | transaction step rejected | 0 | Fenced",
            "DEBUG | transaction began | 1",
            "DEBUG | transaction committed | 1 | 2",
        ];
        let fields = ["epoch", "partition", "group", "next_epoch", "outcome"];
        assert_eq!(stop_and_read_events(broker, "transactional_id", &fields), expected);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn timeout_of_a_transaction_is_logged() {
    let dir = TempDir::new().unwrap();
    let mut broker = start(&dir, &["--log-level=straum_broker.transactions=debug"]);
    let mut client = broker.client().await;
    client.create_topic("t", 1, &[]).await;
    let request = init_producer_id_request("txn").with_transaction_timeout_ms(1);
    let mut producer = TxnProducer::uninitialized("txn", 2);
    producer.id_and_epoch = (&client.call(&request, 5).await).into();
    producer.send(&mut client, "t", "x").await;
    broker.wait_for_log("transaction aborted");
    drop(client);
    let events = stop_and_read_events(broker, "transactional_id", &[]);
    let expected = ["INFO | aborting a timed-out transaction", "DEBUG | transaction aborted"];
    assert_eq!(events[2..], expected);
}
