//! Configurations of topics and brokers: what Kafka's tools set, they set here, and what has an effect has the same one.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreateTopicsRequest, DescribeConfigsRequest, IncrementalAlterConfigsRequest, MetadataRequest,
};
use straum::metadata::config_defs::{CONFIG_DEFS, ConfigDef};
use straum::protocol::batch;
use straum::protocol::records::decompress;
use straum_engine::system;

use crate::common::{ANYONE, Client, OnDisk, batch, batches, name, packed, server, text, unpacked};

pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;

/// The error and its message for a topic with one configuration.
async fn create(client: &mut Client, topic: &str, config: (&str, &str)) -> (i16, String) {
    let config =
        CreatableTopicConfig::default().with_name(text(config.0)).with_value(Some(text(config.1)));
    let topic = CreatableTopic::default()
        .with_name(name(topic))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_configs(vec![config]);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]);
    let created = client.ask(&request, 7).await.topics.remove(0);
    (created.error_code, created.error_message.unwrap_or_default().to_string())
}

/// The values of a resource's configurations, and Kafka's numbers for where they were given.
async fn describe(client: &mut Client, kind: i8, name: &str) -> BTreeMap<String, (String, i8)> {
    let resource = DescribeConfigsResource::default().with_resource_type(kind);
    let resource = resource.with_resource_name(text(name)).with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let described = client.ask(&request, 4).await.results.remove(0);
    assert_eq!(described.error_code, 0, "{:?}", described.error_message);
    let value = |value: Option<_>| {
        value.map_or_else(String::new, |it: kafka_protocol::protocol::StrBytes| it.to_string())
    };
    let configs = described.configs.into_iter();
    configs.map(|it| (it.name.to_string(), (value(it.value), it.config_source))).collect()
}

/// Sets a configuration of a resource, or resets it.
pub(crate) fn altered(
    (kind, of): (i8, &str),
    config: &str,
    value: Option<&str>,
) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(text(config))
        .with_config_operation(i8::from(value.is_none()))
        .with_value(value.map(text));
    let resource = AlterConfigsResource::default().with_resource_type(kind);
    let resource = resource.with_resource_name(text(of)).with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Sets a configuration, or resets it. Returns the error and its message.
pub(crate) async fn alter(
    client: &mut Client,
    resource: (i8, &str),
    config: &str,
    value: Option<&str>,
) -> (i16, String) {
    let altered = client.ask(&altered(resource, config, value), 1).await.responses.remove(0);
    (altered.error_code, altered.error_message.unwrap_or_default().to_string())
}

#[tokio::test]
async fn a_topic_takes_whatever_tools_copy_from_another_cluster_and_shows_it() {
    let mut client = Client::new(&server());
    let copied = [
        ("flush.messages", "9223372036854775807"),
        ("max.message.bytes", "50000000"),
        ("max.message.bytes", "2147483647"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("min.insync.replicas", "2"),
        ("preallocate", "TRUE"),
        ("retention.bytes", "-7"),
        ("segment.jitter.ms", " 5"),
        ("leader.replication.throttled.replicas", "0:1,1:1"),
        ("follower.replication.throttled.replicas", "*"),
        ("cleanup.policy", "compact, delete"),
        ("cleanup.policy", ""),
        ("unclean.leader.election.enable", "true"),
        ("remote.storage.enable", "false"),
    ];
    let defaults = CONFIG_DEFS.iter().filter_map(|def| Some((def.topic?, def.default)));
    for (n, config) in copied.into_iter().chain(defaults).enumerate() {
        let topic = format!("t{n}");
        assert_eq!(create(&mut client, &topic, config).await, (0, String::new()), "{config:?}");
        let shown = describe(&mut client, TOPIC, &topic).await;
        assert_eq!(shown[config.0], (config.1.to_owned(), 1));
        assert_eq!(shown.len(), 37, "as many as Kafka 4.4 shows");
    }
}

#[tokio::test]
async fn values_that_kafka_refuses_are_refused_with_those_that_can_be() {
    let mut client = Client::new(&server());
    let refused = [
        ("speed", "9", "DescribeConfigs"),
        ("retention.ms", "soon", "number from -1"),
        ("retention.ms", "-2", "number from -1"),
        ("segment.bytes", "1048575", "1048576"),
        ("segment.bytes", "9999999999", "1048576"),
        ("compression.type", "ZSTD", "zstd"),
        ("compression.gzip.level", "0", "from 1 to 9"),
        ("cleanup.policy", "compact,", "delete"),
        ("min.cleanable.dirty.ratio", "1.1", "from 0 to 1"),
        ("preallocate", "yes", "true or false"),
        ("leader.replication.throttled.replicas", "1:2,*", "0:1"),
        ("remote.storage.enable", "true", "--store"),
        ("max.compaction.lag.ms", "0", "from 1"),
    ];
    for (config, value, reason) in refused {
        let (error, message) = create(&mut client, "t", (config, value)).await;
        assert_eq!(error, ResponseError::InvalidConfig.code(), "{config}={value}");
        assert!(message.contains(reason), "{message}");
    }
    client.create("t", 1, &[("max.compaction.lag.ms", "5")]).await;
    let (error, message) =
        alter(&mut client, (TOPIC, "t"), "min.compaction.lag.ms", Some("6")).await;
    assert_eq!(error, ResponseError::InvalidConfig.code());
    assert!(message.contains("above"), "{message}");
}

/// A batch of records in a codec, and its records.
fn in_codec(codec: i16) -> (Bytes, Vec<u8>) {
    let values: Vec<_> = (0..2_000).map(|n| format!("value {n} of {}", n % 7)).collect();
    let records: Vec<_> = values.iter().map(|value| (5, Some("k"), value.as_str())).collect();
    let (times, body) = unpacked(&records);
    let producer = (7, 0, 0);
    let plain = packed(producer, records.len(), times, 0, &body);
    let codecs = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];
    let codec =
        straum::protocol::compression::Codec::new(codecs[usize::try_from(codec).unwrap()], "-1");
    (codec.unwrap().repack(&plain, &body).unwrap().into(), body)
}

#[tokio::test]
async fn a_topic_stores_its_batches_in_the_codec_that_it_names_whatever_they_came_in() {
    let mut client = Client::new(&server());
    let kinds = [
        ("uncompressed", 0),
        ("gzip", 1),
        ("snappy", 2),
        ("lz4", 3),
        ("zstd", 4),
        ("producer", -1),
    ];
    for (kind, number) in kinds {
        for came in 0..=4 {
            let topic = format!("{kind}-{came}");
            client.create(&topic, 1, &[("compression.type", kind)]).await;
            let (sent, records) = in_codec(came);
            for _ in 0..2 {
                let produced = client.produce(&topic, sent.clone()).await;
                assert_eq!((produced.error_code, produced.base_offset), (0, 0), "a retry is known");
            }
            let (_, _, stored) = client.fetch(&topic, 0).await;
            let header = batch::check(&stored).unwrap();
            assert_eq!(header.compression, if number < 0 { came } else { number });
            assert_eq!(decompress(&header, &stored).unwrap(), records);
            if header.compression == came {
                assert_eq!(stored[16..], sent[16..], "nothing was done twice");
            }
        }
    }
    // A topic can change its mind.
    alter(&mut client, (TOPIC, "zstd-0"), "compression.type", None).await;
    client.produce("zstd-0", batch(ANYONE, &[(5, None, "v")])).await;
    let (_, _, records) = client.fetch("zstd-0", 2_000).await;
    assert_eq!(batch::check(&records).unwrap().compression, 0);
}

#[tokio::test]
async fn a_batch_that_is_too_large_after_it_was_decompressed_is_refused_as_such() {
    let mut client = Client::new(&server());
    let configs = [("compression.type", "uncompressed"), ("max.message.bytes", "20000")];
    client.create("t", 1, &configs).await;
    let (packed, records) = in_codec(1);
    assert!(packed.len() < 20_000 && records.len() > 20_000);
    let refused = client.produce("t", packed).await;
    assert_eq!(refused.error_code, ResponseError::MessageTooLarge.code());
}

#[tokio::test]
async fn with_the_brokers_time_it_does_not_matter_what_a_producer_takes_for_the_time() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let now_us = i64::try_from(system::now().time_ms * 1_000).unwrap();
    for time in [now_us, -1, 0] {
        let produced = client.produce("t", batch(ANYONE, &[(time, None, "v")])).await;
        assert_eq!(produced.error_code, 0);
        assert!(produced.log_append_time_ms < now_us / 10);
    }
}

#[tokio::test]
async fn a_record_is_refused_for_its_time_as_the_topic_says_and_the_message_names_both_times() {
    let mut client = Client::new(&server());
    let now = i64::try_from(system::now().time_ms).unwrap();
    let hour = 3_600_000;
    let (after, before) = ("message.timestamp.after.max.ms", "message.timestamp.before.max.ms");
    client.create("default", 1, &[]).await;
    client.create("day", 1, &[(after, "86400000"), (before, "3600000")]).await;
    let record = |time| batch(ANYONE, &[(now, None, "a"), (time, None, "b"), (now, None, "c")]);
    let cases = [
        ("default", now + hour / 2, None),
        ("default", now + 3 * hour, Some(after)),
        ("default", 1, None),
        ("day", now + 3 * hour, None),
        ("day", now + 25 * hour, Some(after)),
        ("day", now - hour / 2, None),
        ("day", now - 2 * hour, Some(before)),
        ("day", -1, None), // It has none.
    ];
    for (topic, time, refused_for) in cases {
        let produced = client.produce(topic, record(time)).await;
        let message = produced.error_message.unwrap_or_default().to_string();
        let Some(config) = refused_for else {
            assert_eq!(produced.error_code, 0, "{topic} {time} {message}");
            continue;
        };
        assert_eq!(produced.error_code, ResponseError::InvalidTimestamp.code(), "{topic} {time}");
        assert!(message.contains(&time.to_string()) && message.contains(config), "{message}");
        assert!(message.contains(&now.to_string()[..7]), "the broker's time: {message}");
    }
}

#[tokio::test]
async fn topics_have_the_brokers_configurations_which_can_change_while_it_runs_and_stay() {
    let mut broker = OnDisk::new();
    let client = &mut broker.client;
    client.produce("logs", batch(ANYONE, &[(1, None, "v")])).await;
    client.create("own", 1, &[("retention.ms", "5")]).await;
    let week = ("604800000".to_owned(), 5);
    assert_eq!(describe(client, TOPIC, "logs").await["retention.ms"], week);
    assert_eq!(describe(client, BROKER, "1").await["log.retention.ms"], week);
    assert!(describe(client, BROKER, "").await.is_empty());

    let set = [
        ("", "log.retention.ms", "7000"),
        ("1", "num.partitions", "3"),
        ("", "compression.type", "zstd"),
    ];
    for (of, config, value) in set {
        assert_eq!(alter(client, (BROKER, of), config, Some(value)).await, (0, String::new()));
    }
    for _ in 0..2 {
        let client = &mut broker.client;
        assert_eq!(describe(client, TOPIC, "logs").await["retention.ms"], ("7000".into(), 3));
        assert_eq!(describe(client, TOPIC, "own").await["retention.ms"], ("5".into(), 1));
        assert_eq!(describe(client, BROKER, "1").await["num.partitions"], ("3".into(), 2));
        assert_eq!(describe(client, BROKER, "").await.len(), 3);
        client.produce("logs", batch(ANYONE, &[(1, None, "v")])).await;
        let (_, _, records) = client.fetch("logs", 1).await;
        let last = batches(&records).last().unwrap();
        assert_eq!(batch::check(last).unwrap().compression, 4);
        broker.restart().await;
    }
    let client = &mut broker.client;
    assert_eq!(create(client, "new", ("preallocate", "false")).await.0, 0);
    let wanted = MetadataRequestTopic::default().with_name(Some(name("new")));
    let asked = MetadataRequest::default().with_topics(Some(vec![wanted]));
    assert_eq!(client.ask(&asked, 9).await.topics[0].partitions.len(), 3);
    alter(client, (BROKER, ""), "log.retention.ms", None).await;
    assert_eq!(describe(client, TOPIC, "logs").await["retention.ms"], week);
}

#[tokio::test]
async fn connectors_find_what_they_ask_a_broker_for() {
    let mut client = Client::new(&server());
    let shown = describe(&mut client, BROKER, "1").await;
    let expected = [
        ("advertised.listeners", "PLAINTEXT://broker.example:9092"),
        ("auto.create.topics.enable", "true"),
        ("default.replication.factor", "1"),
        ("log.retention.hours", "168"),
        ("message.max.bytes", "1048588"),
        ("min.insync.replicas", "1"),
        ("node.id", "1"),
        ("num.partitions", "1"),
        ("offsets.retention.minutes", "10080"),
        ("offsets.topic.replication.factor", "1"),
    ];
    for (config, value) in expected {
        assert_eq!(shown[config].0, value, "{config}");
    }
    let refused = [
        ("1", "default.replication.factor", "3"),
        ("2", "num.partitions", "3"),
        ("", "speed", "9"),
    ];
    for (of, config, value) in refused {
        assert_ne!(alter(&mut client, (BROKER, of), config, Some(value)).await.0, 0, "{config}");
    }
}

#[tokio::test]
async fn topics_of_tools_may_begin_with_two_underscores() {
    let mut client = Client::new(&server());
    client.create("__debezium-heartbeat.shop", 1, &[]).await;
    let by_itself =
        MetadataRequestTopic::default().with_name(Some(name("__debezium-heartbeat.crm")));
    let asked = MetadataRequest::default().with_topics(Some(vec![by_itself]));
    assert_eq!(
        client.ask(&asked.with_allow_auto_topic_creation(true), 9).await.topics[0].error_code,
        0
    );
    for topic in ["__debezium-heartbeat.shop", "__debezium-heartbeat.crm"] {
        assert_eq!(client.produce(topic, batch(ANYONE, &[(1, None, "v")])).await.error_code, 0);
    }
}

#[tokio::test]
async fn a_batch_may_be_larger_than_a_segment_of_the_journal() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &[("max.message.bytes", "104857600")]).await;
    let large = batch(ANYONE, &[(1, None, &"x".repeat(1_000_000))]);
    for offset in 0..3 {
        assert_eq!(broker.client.produce("t", large.clone()).await.base_offset, offset);
    }
    broker.restart().await;
    assert_eq!(broker.client.fetch("t", 2).await.2[16..], large[16..]);
}

/// `docs/kafka.md` has a row for each configuration.
#[test]
fn the_page_lists_all_configurations() {
    let row = |def: &ConfigDef| {
        let name = |name: Option<&str>| name.map_or("–".into(), |name| format!("`{name}`"));
        let default = if def.default.is_empty() { "empty" } else { def.default };
        let (topic, broker) = (name(def.topic), name(def.broker));
        format!("| {topic} | {broker} | {default} | {} |", def.effect.in_words())
    };
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/kafka.md");
    let page = std::fs::read_to_string(page).unwrap();
    let missing = CONFIG_DEFS.iter().map(row).filter(|row| !page.lines().any(|line| line == row));
    let missing: Vec<_> = missing.collect();
    assert!(missing.is_empty(), "docs/kafka.md lacks:\n{}", missing.join("\n"));
}
