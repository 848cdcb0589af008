//! Topic and broker configs. The broker accepts every config that Kafka's tools set, and those it
//! implements behave as in Kafka.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::MetadataRequest;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use straum_broker::metadata::config_defs::CONFIG_DEFS;
use straum_engine::system;
use straum_protocol::batch;
use straum_protocol::records::decompress;

use crate::common::{
    Client, ConfigResource, DescribedConfig, EncodedRecords, NON_IDEMPOTENT, OnDiskBroker,
    ProducerFields, Status, batch, batch_from_body, encode_records, in_memory_server, iter_batches,
    topic_name,
};

#[tokio::test]
async fn topic_configs_mirrored_from_kafka_are_accepted_and_described() {
    let mut client = Client::new(&in_memory_server());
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
        assert_eq!(client.try_create_topic(&topic, &[config]).await, Status::OK, "{config:?}");
        let described = client.describe_configs(ConfigResource::Topic(&topic)).await;
        assert_eq!(described[config.0], DescribedConfig { value: config.1.to_owned(), source: 1 });
        let is_hidden = ["diskless.enable", "internal.segment.bytes"].contains(&config.0);
        let count = described.len() - usize::from(is_hidden);
        assert_eq!(count, 37, "Kafka 4.4 describes 37 configs");
    }
}

#[tokio::test]
async fn invalid_config_values_are_rejected_with_allowed_range() {
    let mut client = Client::new(&in_memory_server());
    let invalid = [
        ("speed", "9", "--all"),
        ("retention.ms", "soon", "at least -1"),
        ("retention.ms", "-2", "at least -1"),
        ("segment.bytes", "1048575", "1048576"),
        ("segment.bytes", "9999999999", "1048576"),
        ("compression.type", "ZSTD", "zstd"),
        ("compression.gzip.level", "0", "from 1 to 9"),
        ("cleanup.policy", "compact,", "delete"),
        ("min.cleanable.dirty.ratio", "-0.1", "from 0 to 1"),
        ("min.cleanable.dirty.ratio", "1.1", "no more than 1"),
        ("preallocate", "yes", "true or false"),
        ("leader.replication.throttled.replicas", "1:2,*", "0:1"),
        ("remote.storage.enable", "true", "--store"),
        ("max.compaction.lag.ms", "0", "at least 1"),
    ];
    for (config, value, reason) in invalid {
        let Status { error_code, message } = client.try_create_topic("t", &[(config, value)]).await;
        assert_eq!(error_code, ResponseError::InvalidConfig.code(), "{config}={value}");
        assert!(message.contains(reason), "{message}");
    }
    client.create_topic("t", 1, &[("max.compaction.lag.ms", "5")]).await;
    let Status { error_code, message } =
        client.set_config(ConfigResource::Topic("t"), "min.compaction.lag.ms", "6").await;
    assert_eq!(error_code, ResponseError::InvalidConfig.code());
    assert!(message.contains("must not exceed"), "{message}");
}

/// Returns a batch compressed with `codec`, and its uncompressed records.
fn compressed_batch(codec: i16) -> (Bytes, Vec<u8>) {
    let values: Vec<_> = (0..2_000).map(|n| format!("value {n} of {}", n % 7)).collect();
    let records: Vec<_> = values.iter().map(|value| (5, Some("k"), value.as_str())).collect();
    let EncodedRecords { times, body } = encode_records(&records);
    let producer = ProducerFields::first_epoch(7, 0);
    let plain = batch_from_body(producer, records.len(), times, 0, &body);
    let codecs = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];
    let codec = straum_protocol::compression::Codec::from_config(
        codecs[usize::try_from(codec).unwrap()],
        "-1",
    );
    (codec.unwrap().recompress(&plain, &body).unwrap().into(), body)
}

#[tokio::test]
#[ignore = "slow"]
async fn batches_are_recompressed_to_topic_compression_type() {
    let mut client = Client::new(&in_memory_server());
    let compression_types = [
        ("uncompressed", 0),
        ("gzip", 1),
        ("snappy", 2),
        ("lz4", 3),
        ("zstd", 4),
        ("producer", -1),
    ];
    for (compression_type, codec_id) in compression_types {
        for producer_codec in 0..=4 {
            let topic = format!("{compression_type}-{producer_codec}");
            client.create_topic(&topic, 1, &[("compression.type", compression_type)]).await;
            let (sent, records) = compressed_batch(producer_codec);
            for _ in 0..2 {
                let produced = client.produce(&topic, sent.clone()).await;
                assert_eq!(
                    (produced.error_code, produced.base_offset),
                    (0, 0),
                    "retries are deduplicated"
                );
            }
            let stored = client.fetch(&topic, 0).await.records;
            let header = batch::validate(&stored).unwrap();
            assert_eq!(header.compression, if codec_id < 0 { producer_codec } else { codec_id });
            assert_eq!(decompress(&header, &stored).unwrap(), records);
            if header.compression == producer_codec {
                assert_eq!(stored[16..], sent[16..], "the batch must not be recompressed");
            }
        }
    }
    // The compression type can be changed later.
    client.reset_config(ConfigResource::Topic("zstd-0"), "compression.type").await;
    client.produce("zstd-0", batch(NON_IDEMPOTENT, &[(5, None, "v")])).await;
    let records = client.fetch("zstd-0", 2_000).await.records;
    assert_eq!(batch::validate(&records).unwrap().compression, 0);
}

#[tokio::test]
async fn batch_too_large_after_decompression_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    let configs = [("compression.type", "uncompressed"), ("max.message.bytes", "20000")];
    client.create_topic("t", 1, &configs).await;
    let (compressed, records) = compressed_batch(1);
    assert!(compressed.len() < 20_000 && records.len() > 20_000);
    let rejected = client.produce("t", compressed).await;
    assert_eq!(rejected.error_code, ResponseError::MessageTooLarge.code());
}

#[tokio::test]
async fn log_append_time_ignores_producer_timestamps() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let now_us = i64::try_from(system::now().time_ms * 1_000).unwrap();
    for time in [now_us, -1, 0] {
        let produced = client.produce("t", batch(NON_IDEMPOTENT, &[(time, None, "v")])).await;
        assert_eq!(produced.error_code, 0);
        assert!(produced.log_append_time_ms < now_us / 10);
    }
}

#[tokio::test]
async fn out_of_range_timestamp_is_rejected_and_error_names_both_times() {
    let mut client = Client::new(&in_memory_server());
    let now = i64::try_from(system::now().time_ms).unwrap();
    let hour = 3_600_000;
    let after = "message.timestamp.after.max.ms";
    let before = "message.timestamp.before.max.ms";
    client.create_topic("default", 1, &[]).await;
    client.create_topic("day", 1, &[(after, "86400000"), (before, "3600000")]).await;
    let batch_at = |time| {
        batch(
            NON_IDEMPOTENT,
            &[&[(now, None, "a")][..], &[(time, None, "b"); 11], &[(now, None, "c")]].concat(),
        )
    };
    let cases = [
        ("default", now + hour / 2, None),
        ("default", now + 3 * hour, Some(after)),
        ("default", 1, None),
        ("day", now + 3 * hour, None),
        ("day", now + 25 * hour, Some(after)),
        ("day", now - hour / 2, None),
        ("day", now - 2 * hour, Some(before)),
        ("day", -1, None), // No timestamp.
    ];
    for (topic, time, violated_config) in cases {
        let produced = client.produce(topic, batch_at(time)).await;
        let Some(config) = violated_config else {
            assert_eq!(produced.error_code, 0, "{topic} {time}");
            continue;
        };
        assert_eq!(produced.error_code, ResponseError::InvalidTimestamp.code(), "{topic} {time}");
        let [.., error, last] = &produced.record_errors[..] else { panic!("{produced:?}") };
        assert!(
            produced.record_errors.iter().map(|error| error.batch_index).eq(1..=11),
            "{produced:?}"
        );
        assert_eq!(last.batch_index_error_message, None, "the response must stay small");
        let message = error.batch_index_error_message.as_deref().unwrap();
        assert!(message.contains(&time.to_string()) && message.contains(config), "{message}");
        assert!(message.contains(&now.to_string()[..7]), "the broker's time: {message}");
    }
}

#[tokio::test]
async fn max_decompressed_message_bytes_limits_each_record_of_a_compressed_batch() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("max.decompressed.message.bytes", "100")]).await;
    let small = "x".repeat(80);
    let large = "x".repeat(101);
    let gzip = |value| {
        crate::common::compressed_batch(1, &[(1, None, Some(&*small)), (1, None, Some(value))])
    };
    assert_eq!(client.produce("t", gzip(&small)).await.error_code, 0);
    let rejected = client.produce("t", gzip(&large)).await;
    assert_eq!(rejected.error_code, ResponseError::InvalidRecord.code());
    let uncompressed = batch(NON_IDEMPOTENT, &[(1, None, &large)]);
    assert_eq!(client.produce("t", uncompressed).await.error_code, 0);
}

#[tokio::test]
async fn dynamic_broker_configs_are_inherited_by_topics_and_survive_restart() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    client.produce("logs", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    client.create_topic("own", 1, &[("retention.ms", "5")]).await;
    let week = DescribedConfig { value: "604800000".to_owned(), source: 5 };
    assert_eq!(client.describe_configs(ConfigResource::Topic("logs")).await["retention.ms"], week);
    assert_eq!(
        client.describe_configs(ConfigResource::Broker("1")).await["log.retention.ms"],
        week
    );
    assert!(client.describe_configs(ConfigResource::Cluster).await.is_empty());

    let overrides = [
        ("", "log.retention.ms", "7000"),
        ("1", "num.partitions", "3"),
        ("", "compression.type", "zstd"),
    ];
    for (broker_id, config, value) in overrides {
        assert_eq!(
            client.set_config(ConfigResource::Broker(broker_id), config, value).await,
            Status::OK
        );
    }
    for _ in 0..2 {
        let client = &mut broker.client;
        assert_eq!(
            client.describe_configs(ConfigResource::Topic("logs")).await["retention.ms"],
            DescribedConfig { value: "7000".into(), source: 3 }
        );
        assert_eq!(
            client.describe_configs(ConfigResource::Topic("own")).await["retention.ms"],
            DescribedConfig { value: "5".into(), source: 1 }
        );
        assert_eq!(
            client.describe_configs(ConfigResource::Broker("1")).await["num.partitions"],
            DescribedConfig { value: "3".into(), source: 2 }
        );
        assert_eq!(client.describe_configs(ConfigResource::Cluster).await.len(), 3);
        client.produce("logs", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
        let records = client.fetch("logs", 1).await.records;
        let last = iter_batches(&records).last().unwrap();
        assert_eq!(batch::validate(last).unwrap().compression, 4);
        broker.restart().await;
    }
    let client = &mut broker.client;
    assert_eq!(client.try_create_topic("new", &[("preallocate", "false")]).await.error_code, 0);
    assert_eq!(client.at_version(9).metadata("new", true).await.topics[0].partitions.len(), 3);
    client.reset_config(ConfigResource::Cluster, "log.retention.ms").await;
    assert_eq!(client.describe_configs(ConfigResource::Topic("logs")).await["retention.ms"], week);
}

#[tokio::test]
async fn broker_describes_configs_that_connectors_need() {
    let mut client = Client::new(&in_memory_server());
    let described = client.describe_configs(ConfigResource::Broker("1")).await;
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
        assert_eq!(described[config].value, value, "{config}");
    }
    let invalid = [
        ("1", "offsets.topic.replication.factor", "3"),
        ("2", "num.partitions", "3"),
        ("", "speed", "9"),
    ];
    for (broker_id, config, value) in invalid {
        assert_ne!(
            client.set_config(ConfigResource::Broker(broker_id), config, value).await.error_code,
            0,
            "{config}"
        );
    }
}

#[tokio::test]
async fn topic_names_may_start_with_two_underscores() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("__debezium-heartbeat.shop", 1, &[]).await;
    let auto_created =
        MetadataRequestTopic::default().with_name(Some(topic_name("__debezium-heartbeat.crm")));
    let request = MetadataRequest::default().with_topics(Some(vec![auto_created]));
    assert_eq!(
        client.call(&request.with_allow_auto_topic_creation(true), 9).await.topics[0].error_code,
        0
    );
    for topic in ["__debezium-heartbeat.shop", "__debezium-heartbeat.crm"] {
        assert_eq!(
            client.produce(topic, batch(NON_IDEMPOTENT, &[(1, None, "v")])).await.error_code,
            0
        );
    }
}

#[tokio::test]
async fn batch_may_exceed_journal_segment_size() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[("max.message.bytes", "104857600")]).await;
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(1_000_000))]);
    for offset in 0..3 {
        assert_eq!(broker.client.produce("t", large.clone()).await.base_offset, offset);
    }
    broker.restart().await;
    assert_eq!(broker.client.fetch("t", 2).await.records[16..], large[16..]);
}
