//! Administration and metadata requests.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Api, Request, build_request, timeout_ms_of};
use crate::kafka::wire::codec::{ByteReader, ByteWriter, DecodeError};
use crate::kafka::wire::errors::{ErrorCode, UNKNOWN_SERVER_ERROR};

/// This version of `DeleteTopics` identifies topics by name.
pub(crate) const DELETE_TOPICS: Api = Api { key: 20, version: 1 };

const METADATA: Api = Api { key: 3, version: 4 };
const CREATE_TOPICS: Api = Api { key: 19, version: 2 };
const ALTER_CLIENT_QUOTAS: Api = Api { key: 49, version: 0 };
const CREATE_PARTITIONS: Api = Api { key: 37, version: 0 };
const INCREMENTAL_ALTER_CONFIGS: Api = Api { key: 44, version: 0 };
const DESCRIBE_CONFIGS: Api = Api { key: 32, version: 1 };

/// The API versions that the admin workload requires and that some brokers lack.
pub(crate) const REQUIRED_ADMIN_APIS: [Api; 4] =
    [DELETE_TOPICS, CREATE_PARTITIONS, INCREMENTAL_ALTER_CONFIGS, DESCRIBE_CONFIGS];

/// The resource types in config requests.
const TOPIC_RESOURCE_TYPE: i8 = 2;
const GROUP_RESOURCE_TYPE: i8 = 32;

/// The `validate_only` flag of all requests, which are meant to take effect.
const VALIDATE_ONLY: bool = false;

#[derive(Clone, Copy)]
pub(crate) struct TopicShape {
    pub(crate) partitions: i32,
    pub(crate) replication_factor: i16,
}

/// One topic of a `CreateTopics` response.
pub(crate) struct CreatedTopic {
    pub(crate) name: String,
    pub(crate) code: ErrorCode,
}

/// Builds a `CreateTopics` request. Sets `compression.type=producer` so that brokers do not
/// recompress batches.
pub(crate) fn create_topics(
    names: &[String],
    shape: TopicShape,
    configs: &[(&str, &str)],
    timeout: Duration,
) -> Request<Vec<CreatedTopic>> {
    let configs = [configs, &[("compression.type", "producer")]].concat();
    let write_topic = |writer: ByteWriter, name: &String| {
        writer
            .string(name)
            .i32(shape.partitions)
            .i16(shape.replication_factor)
            .i32(0) // no manual replica assignment
            .array(&configs, |writer, (name, value)| writer.string(name).string(value))
    };
    let body = ByteWriter::default().array(names, write_topic).i32(timeout_ms_of(timeout));
    build_request(CREATE_TOPICS, body.bool(VALIDATE_ONLY), |reader| {
        let _throttle_ms = reader.i32()?;
        reader.array(|reader| {
            let created = CreatedTopic { name: reader.string()?, code: reader.i16()? };
            let _message = reader.string()?;
            Ok(created)
        })
    })
}

/// Builds a `CreatePartitions` request that grows a topic to `count` partitions. The response is an
/// error code.
pub(crate) fn create_partitions(name: &str, count: i32, timeout: Duration) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], |writer, name| {
        writer.string(name).i32(count).null_array() // no manual replica assignment
    });
    build_request(
        CREATE_PARTITIONS,
        body.i32(timeout_ms_of(timeout)).bool(VALIDATE_ONLY),
        |reader| {
            read_single_result(reader, |reader| {
                let _name = reader.string()?;
                let code = reader.i16()?;
                let _message = reader.string()?;
                Ok(code)
            })
        },
    )
}

/// Builds an `IncrementalAlterConfigs` request that sets one topic config. The response is an error
/// code.
pub(crate) fn set_config(topic: &str, name: &str, value: &str) -> Request<ErrorCode> {
    set_resource_config(TOPIC_RESOURCE_TYPE, topic, name, value)
}

/// Like [`set_config`], for a group config.
pub(crate) fn set_group_config(group: &str, name: &str, value: &str) -> Request<ErrorCode> {
    set_resource_config(GROUP_RESOURCE_TYPE, group, name, value)
}

fn set_resource_config(
    resource_type: i8,
    resource: &str,
    name: &str,
    value: &str,
) -> Request<ErrorCode> {
    const SET: i8 = 0;
    let body = ByteWriter::default().array([resource], |writer, resource| {
        writer
            .i8(resource_type)
            .string(resource)
            .array([name], |writer, name| writer.string(name).i8(SET).string(value))
    });
    build_request(INCREMENTAL_ALTER_CONFIGS, body.bool(VALIDATE_ONLY), |reader| {
        read_single_result(reader, read_resource_error_code)
    })
}

pub(crate) struct DescribeConfigsResponse {
    pub(crate) code: ErrorCode,
    /// The configs that are set for the topic itself.
    pub(crate) overrides: BTreeMap<String, String>,
}

/// Builds a `DescribeConfigs` request for all configs of a topic.
pub(crate) fn describe_configs(topic: &str) -> Request<DescribeConfigsResponse> {
    const DYNAMIC_TOPIC_CONFIG: i8 = 1;
    // A null list of names requests all configs.
    let body = ByteWriter::default()
        .array([topic], |writer, topic| writer.i8(TOPIC_RESOURCE_TYPE).string(topic).null_array());
    let include_synonyms = false;
    build_request(DESCRIBE_CONFIGS, body.bool(include_synonyms), |reader| {
        read_single_result(reader, |reader| {
            let code = read_resource_error_code(reader)?;
            let configs = reader.array(|reader| {
                let name = reader.string()?;
                let value = reader.string()?;
                let _read_only = reader.i8()?;
                let source = reader.i8()?;
                let _sensitive = reader.i8()?;
                let _synonyms = reader
                    .array(|reader| Ok((reader.string()?, reader.string()?, reader.i8()?)))?;
                Ok((source == DYNAMIC_TOPIC_CONFIG).then_some((name, value)))
            })?;
            Ok(DescribeConfigsResponse { code, overrides: configs.into_iter().flatten().collect() })
        })
    })
}

/// A client's quotas, in bytes per second.
#[derive(Clone, Copy, Default)]
pub(crate) struct ByteRates {
    pub(crate) produce: f64,
    pub(crate) fetch: f64,
}

/// Builds an `AlterClientQuotas` request that sets a client ID's quotas, or removes them if `rates`
/// is `None`. The response is an error code.
pub(crate) fn alter_client_quotas(client_id: &str, rates: Option<ByteRates>) -> Request<ErrorCode> {
    let ByteRates { produce, fetch } = rates.unwrap_or_default();
    let quotas = [("producer_byte_rate", produce), ("consumer_byte_rate", fetch)];
    let body = ByteWriter::default().array([client_id], |writer, id| {
        writer
            .array([id], |writer, id| writer.string("client-id").string(id))
            .array(quotas, |writer, (key, rate)| {
                writer.string(key).raw(&rate.to_be_bytes()).bool(rates.is_none())
            })
    });
    build_request(ALTER_CLIENT_QUOTAS, body.bool(VALIDATE_ONLY), |reader| {
        read_single_result(reader, |reader| {
            let code = reader.i16()?;
            let _message = reader.string()?;
            let _entity = reader.array(|reader| Ok((reader.string()?, reader.string()?)))?;
            Ok(code)
        })
    })
}

/// Reads the throttle time and an array that must contain exactly one result.
fn read_single_result<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let _throttle_ms = reader.i32()?;
    let results = <[T; 1]>::try_from(reader.array(read)?);
    let [result] = results.map_err(|_| DecodeError("expected exactly one result".into()))?;
    Ok(result)
}

fn read_resource_error_code(reader: &mut ByteReader<'_>) -> Result<ErrorCode, DecodeError> {
    let code = reader.i16()?;
    let _message = reader.string()?;
    let _type = reader.i8()?;
    let _name = reader.string()?;
    Ok(code)
}

/// Builds a `DeleteTopics` request for one topic. The response is an error code.
pub(crate) fn delete_topic(name: &str, timeout: Duration) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], ByteWriter::string);
    build_request(DELETE_TOPICS, body.i32(timeout_ms_of(timeout)), |reader| {
        let _throttle_ms = reader.i32()?;
        let deleted = reader.array(|reader| {
            let _name = reader.string()?;
            reader.i16()
        })?;
        Ok(deleted.first().copied().unwrap_or(UNKNOWN_SERVER_ERROR))
    })
}

/// One topic from a `Metadata` response.
#[derive(Debug, Default)]
pub(crate) struct TopicMetadata {
    /// The topic's error code or, if that is 0, the first partition error.
    pub(crate) code: ErrorCode,
    pub(crate) partitions: i32,
    /// The leader of each partition that has one, by partition index.
    pub(crate) leaders: Vec<(i32, AdvertisedBroker)>,
}

#[derive(Clone, Debug)]
pub(crate) struct AdvertisedBroker {
    id: i32,
    pub(crate) host: String,
    pub(crate) port: i32,
}

struct PartitionMetadata {
    code: ErrorCode,
    index: i32,
    leader_id: i32,
}

/// Builds a `Metadata` request for one topic.
pub(crate) fn metadata(name: &str) -> Request<TopicMetadata> {
    let allow_auto_creation = false;
    let body = ByteWriter::default().array([name], ByteWriter::string).bool(allow_auto_creation);
    build_request(METADATA, body, |reader| {
        let _throttle_ms = reader.i32()?;
        let brokers = reader.array(read_broker)?;
        let _cluster_id = reader.string()?;
        let _controller_id = reader.i32()?;
        let topics = reader.array(|reader| read_topic_metadata(reader, &brokers))?;
        let topic = topics.into_iter().next();
        topic.ok_or_else(|| DecodeError("metadata response contains no topic".into()))
    })
}

fn read_broker(reader: &mut ByteReader<'_>) -> Result<AdvertisedBroker, DecodeError> {
    let broker =
        AdvertisedBroker { id: reader.i32()?, host: reader.string()?, port: reader.i32()? };
    let _rack = reader.string()?;
    Ok(broker)
}

fn read_topic_metadata(
    reader: &mut ByteReader<'_>,
    brokers: &[AdvertisedBroker],
) -> Result<TopicMetadata, DecodeError> {
    let topic_code = reader.i16()?;
    let _name = reader.string()?;
    let _is_internal = reader.i8()?;
    let partitions = reader.array(read_partition_metadata)?;

    let partition_codes = partitions.iter().map(|partition| partition.code);
    let code = [topic_code].into_iter().chain(partition_codes).find(|code| *code != 0).unwrap_or(0);
    let count = i32::try_from(partitions.len()).map_err(|error| DecodeError(error.to_string()))?;
    let leaders = partitions.iter().filter_map(|partition| {
        let leader = brokers.iter().find(|broker| broker.id == partition.leader_id)?;
        Some((partition.index, leader.clone()))
    });
    Ok(TopicMetadata { code, partitions: count, leaders: leaders.collect() })
}

fn read_partition_metadata(reader: &mut ByteReader<'_>) -> Result<PartitionMetadata, DecodeError> {
    let partition =
        PartitionMetadata { code: reader.i16()?, index: reader.i32()?, leader_id: reader.i32()? };
    let _replicas = reader.array(ByteReader::i32)?;
    let _in_sync_replicas = reader.array(ByteReader::i32)?;
    Ok(partition)
}
