//! Administration and metadata requests.

use std::collections::BTreeMap;

use super::{Request, build_request};
use crate::kafka::wire::codec::{ByteReader, ByteWriter, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The API key and version of `DeleteTopics`. This version identifies topics by name.
pub(crate) const DELETE_TOPICS: (i16, i16) = (20, 1);

const CREATE_PARTITIONS: (i16, i16) = (37, 0);
const INCREMENTAL_ALTER_CONFIGS: (i16, i16) = (44, 0);
const DESCRIBE_CONFIGS: (i16, i16) = (32, 1);

/// The `(API key, version)` pairs that the admin workload requires and that some brokers lack.
pub(crate) const REQUIRED_ADMIN_APIS: [(i16, i16); 4] =
    [DELETE_TOPICS, CREATE_PARTITIONS, INCREMENTAL_ALTER_CONFIGS, DESCRIBE_CONFIGS];

/// The resource types in config requests.
const TOPIC_RESOURCE_TYPE: i8 = 2;
const GROUP_RESOURCE_TYPE: i8 = 32;

/// Builds a `CreatePartitions` request that grows a topic to `count` partitions. The response is an
/// error code.
pub(crate) fn create_partitions(name: &str, count: i32, timeout_ms: i32) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], |w, name| w.string(name).i32(count).i32(-1));
    build_request(CREATE_PARTITIONS, body.i32(timeout_ms).i8(0), |reader| {
        read_single_result(reader, |reader| {
            let _name = reader.string()?;
            let code = reader.i16()?;
            let _message = reader.string()?;
            Ok(code)
        })
    })
}

/// Builds an `IncrementalAlterConfigs` request that sets one topic config. The response is an error
/// code.
pub(crate) fn set_config(topic: &str, name: &str, value: &str) -> Request<ErrorCode> {
    set_resource_config((TOPIC_RESOURCE_TYPE, topic), name, value)
}

/// Like [`set_config`], for a group config.
pub(crate) fn set_group_config(group: &str, name: &str, value: &str) -> Request<ErrorCode> {
    set_resource_config((GROUP_RESOURCE_TYPE, group), name, value)
}

fn set_resource_config(resource: (i8, &str), name: &str, value: &str) -> Request<ErrorCode> {
    const SET: i8 = 0;
    let body = ByteWriter::default().array([resource], |writer, (kind, resource)| {
        writer
            .i8(kind)
            .string(resource)
            .array([name], |w, name| w.string(name).i8(SET).string(value))
    });
    build_request(INCREMENTAL_ALTER_CONFIGS, body.i8(0), |reader| {
        read_single_result(reader, read_resource_error_code)
    })
}

/// Builds a `DescribeConfigs` request. The response is an error code and the topic-level config
/// overrides.
pub(crate) fn describe_configs(topic: &str) -> Request<(ErrorCode, BTreeMap<String, String>)> {
    const DYNAMIC_TOPIC_CONFIG: i8 = 1;
    let body = ByteWriter::default()
        .array([topic], |w, topic| w.i8(TOPIC_RESOURCE_TYPE).string(topic).i32(-1));
    build_request(DESCRIBE_CONFIGS, body.i8(0), |reader| {
        read_single_result(reader, |reader| {
            let code = read_resource_error_code(reader)?;
            let configs = reader.array(|reader| {
                let config = (reader.string()?, reader.string()?);
                let _read_only = reader.i8()?;
                let source = reader.i8()?;
                let _sensitive = reader.i8()?;
                let _synonyms = reader.array(|r| Ok((r.string()?, r.string()?, r.i8()?)))?;
                Ok((source == DYNAMIC_TOPIC_CONFIG).then_some(config))
            })?;
            Ok((code, configs.into_iter().flatten().collect()))
        })
    })
}

/// Builds an `AlterClientQuotas` request that sets or removes a client ID's `(produce, fetch)`
/// quotas, in bytes per second. The response is an error code.
pub(crate) fn alter_client_quotas(
    client_id: &str,
    rates: Option<(f64, f64)>,
) -> Request<ErrorCode> {
    let (produce, fetch) = rates.unwrap_or_default();
    let quotas = [("producer_byte_rate", produce), ("consumer_byte_rate", fetch)];
    let body = ByteWriter::default().array([client_id], |writer, id| {
        writer
            .array([id], |w, id| w.string("client-id").string(id))
            .array(quotas, |w, (key, rate)| {
                w.string(key).raw(&rate.to_be_bytes()).i8(rates.is_none().into())
            })
    });
    build_request((49, 0), body.i8(0), |reader| {
        read_single_result(reader, |reader| {
            let code = reader.i16()?;
            let _message = reader.string()?;
            let _entity = reader.array(|r| Ok((r.string()?, r.string()?)))?;
            Ok(code)
        })
    })
}

/// Reads the throttle time and an array that must contain exactly one result.
fn read_single_result<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    reader.i32()?;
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
pub(crate) fn delete_topic(name: &str, timeout_ms: i32) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], ByteWriter::string);
    build_request(DELETE_TOPICS, body.i32(timeout_ms), |reader| {
        reader.i32()?;
        let deleted = reader.array(|reader| {
            reader.string()?;
            reader.i16()
        })?;
        Ok(deleted.first().copied().unwrap_or(-1))
    })
}

/// One topic from a `Metadata` response.
#[derive(Debug, Default)]
pub(crate) struct TopicMetadata {
    /// The topic's error code or, if that is 0, the first partition error.
    pub(crate) code: ErrorCode,
    pub(crate) partitions: i32,
    /// The host and port of each partition's leader.
    pub(crate) leaders: Vec<(i32, (String, i32))>,
}

/// Builds a `Metadata` request for one topic, with auto-creation disabled.
pub(crate) fn metadata(name: &str) -> Request<TopicMetadata> {
    let body = ByteWriter::default().array([name], ByteWriter::string).i8(0);
    build_request((3, 4), body, |reader| {
        reader.i32()?;
        let brokers = reader.array(|reader| {
            let broker = (reader.i32()?, (reader.string()?, reader.i32()?));
            reader.string()?;
            Ok(broker)
        })?;
        reader.string()?;
        reader.i32()?;
        let topics = reader.array(|reader| {
            let code = reader.i16()?;
            reader.string()?;
            reader.i8()?;
            Ok((code, reader.array(read_partition_metadata)?))
        })?;
        let Some((code, partitions)) = topics.into_iter().next() else {
            return Err(DecodeError("metadata response contains no topic".into()));
        };
        let codes = partitions.iter().map(|(code, ..)| *code);
        let code = [code].into_iter().chain(codes).find(|code| *code != 0).unwrap_or(0);
        let leader = |(_, partition, leader): (ErrorCode, i32, i32)| {
            let (_, address) = brokers.iter().find(|(id, _)| *id == leader)?;
            Some((partition, address.clone()))
        };
        let count =
            i32::try_from(partitions.len()).map_err(|error| DecodeError(error.to_string()))?;
        let leaders = partitions.into_iter().filter_map(leader).collect();
        Ok(TopicMetadata { code, partitions: count, leaders })
    })
}

/// Reads a partition's `(error code, index, leader ID)`.
fn read_partition_metadata(
    reader: &mut ByteReader<'_>,
) -> Result<(ErrorCode, i32, i32), DecodeError> {
    let partition = (reader.i16()?, reader.i32()?, reader.i32()?);
    reader.array(ByteReader::i32)?;
    reader.array(ByteReader::i32)?;
    Ok(partition)
}
