//! Requests about topics.

use std::collections::BTreeMap;

use super::{ErrorCode, Request, request};
use crate::kafka::bytes::{ByteReader, ByteWriter, Malformed};

/// `DeleteTopics`, by its name.
pub(in crate::kafka) const DELETE: (i16, i16) = (20, 1);

const CREATE_PARTITIONS: (i16, i16) = (37, 0);
const ALTER_CONFIGS: (i16, i16) = (44, 0);
const DESCRIBE_CONFIGS: (i16, i16) = (32, 1);

/// The requests of the admin clients that not every broker has, with their versions here.
pub(in crate::kafka) const NEEDED_FOR_ADMIN: [(i16, i16); 4] =
    [DELETE, CREATE_PARTITIONS, ALTER_CONFIGS, DESCRIBE_CONFIGS];

/// The resource type of a topic in config requests.
const TOPIC: i8 = 2;

/// `CreatePartitions` up to a total of `count`: an error code.
pub(in crate::kafka) fn create_partitions(
    name: &str,
    count: i32,
    timeout_ms: i32,
) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], |w, name| w.string(name).i32(count).i32(-1));
    request(CREATE_PARTITIONS, body.i32(timeout_ms).i8(0), |reader| {
        only_result(reader, |reader| {
            let (_name, code, _message) = (reader.string()?, reader.i16()?, reader.string()?);
            Ok(code)
        })
    })
}

/// `IncrementalAlterConfigs` that sets one config of a topic: an error code.
pub(in crate::kafka) fn set_config(topic: &str, name: &str, value: &str) -> Request<ErrorCode> {
    const SET: i8 = 0;
    let body = ByteWriter::default().array([topic], |writer, topic| {
        writer.i8(TOPIC).string(topic).array([name], |w, name| w.string(name).i8(SET).string(value))
    });
    request(ALTER_CONFIGS, body.i8(0), |reader| only_result(reader, resource_code))
}

/// `DescribeConfigs`: an error code, and the configs that are set on the topic itself.
pub(in crate::kafka) fn describe_configs(
    topic: &str,
) -> Request<(ErrorCode, BTreeMap<String, String>)> {
    const DYNAMIC_TOPIC_CONFIG: i8 = 1;
    let body = ByteWriter::default().array([topic], |w, topic| w.i8(TOPIC).string(topic).i32(-1));
    request(DESCRIBE_CONFIGS, body.i8(0), |reader| {
        only_result(reader, |reader| {
            let code = resource_code(reader)?;
            let configs = reader.array(|reader| {
                let config = (reader.string()?, reader.string()?);
                let (_read_only, source, _sensitive) = (reader.i8()?, reader.i8()?, reader.i8()?);
                let _synonyms = reader.array(|r| Ok((r.string()?, r.string()?, r.i8()?)))?;
                Ok((source == DYNAMIC_TOPIC_CONFIG).then_some(config))
            })?;
            Ok((code, configs.into_iter().flatten().collect()))
        })
    })
}

/// Reads the throttle time and an array of one result.
fn only_result<T>(
    reader: &mut ByteReader<'_>,
    read: fn(&mut ByteReader<'_>) -> Result<T, Malformed>,
) -> Result<T, Malformed> {
    reader.i32()?;
    let results = <[T; 1]>::try_from(reader.array(read)?);
    let [result] = results.map_err(|_| Malformed("it does not have one result".into()))?;
    Ok(result)
}

fn resource_code(reader: &mut ByteReader<'_>) -> Result<ErrorCode, Malformed> {
    let (code, _message) = (reader.i16()?, reader.string()?);
    let (_type, _name) = (reader.i8()?, reader.string()?);
    Ok(code)
}

/// `DeleteTopics` of one topic: an error code.
pub(in crate::kafka) fn delete(name: &str, timeout_ms: i32) -> Request<ErrorCode> {
    let body = ByteWriter::default().array([name], ByteWriter::string);
    request(DELETE, body.i32(timeout_ms), |reader| {
        reader.i32()?;
        let deleted = reader.array(|reader| {
            reader.string()?;
            reader.i16()
        })?;
        Ok(deleted.first().copied().unwrap_or(-1))
    })
}

/// A topic as a broker knows it.
#[derive(Debug, Default)]
pub(in crate::kafka) struct Found {
    /// The error code of the topic, or else the first one of a partition.
    pub(in crate::kafka) code: ErrorCode,
    pub(in crate::kafka) partitions: i32,
    /// The host and the port of each partition's leader.
    pub(in crate::kafka) leaders: Vec<(i32, (String, i32))>,
}

/// `Metadata` of one topic, which is not created by that.
pub(in crate::kafka) fn find(name: &str) -> Request<Found> {
    let body = ByteWriter::default().array([name], ByteWriter::string).i8(0);
    request((3, 4), body, |reader| {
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
            Ok((code, reader.array(partition)?))
        })?;
        let Some((code, partitions)) = topics.into_iter().next() else {
            return Err(Malformed("it has no topic".into()));
        };
        let codes = partitions.iter().map(|(code, ..)| *code);
        let code = [code].into_iter().chain(codes).find(|code| *code != 0).unwrap_or(0);
        let leader = |(_, partition, leader): (ErrorCode, i32, i32)| {
            let (_, address) = brokers.iter().find(|(id, _)| *id == leader)?;
            Some((partition, address.clone()))
        };
        let count = i32::try_from(partitions.len()).map_err(|it| Malformed(it.to_string()))?;
        let leaders = partitions.into_iter().filter_map(leader).collect();
        Ok(Found { code, partitions: count, leaders })
    })
}

/// Reads an error code, the number of the partition, and the id of its leader.
fn partition(reader: &mut ByteReader<'_>) -> Result<(ErrorCode, i32, i32), Malformed> {
    let partition = (reader.i16()?, reader.i32()?, reader.i32()?);
    reader.array(ByteReader::i32)?;
    reader.array(ByteReader::i32)?;
    Ok(partition)
}
