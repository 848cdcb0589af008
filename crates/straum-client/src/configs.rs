//! Topic, group and broker configs.

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResult;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{DescribeConfigsRequest, IncrementalAlterConfigsRequest};
use serde::Serialize;

use super::cluster::BrokerInfo;
use super::error::{Result, Subject, check};
use super::{Client, Results, wire_string};

/// Kafka's config resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// The operations of `IncrementalAlterConfigs` (KIP-339).
const SET: i8 = 0;
const DELETE: i8 = 1;

/// Something that has configs.
#[derive(Clone, Copy, Debug)]
pub enum ConfigResource<'a> {
    /// The topic with this name.
    Topic(&'a str),
    /// The group with this id, which need not exist.
    Group(&'a str),
    /// One broker. Its configs include the cluster-wide defaults.
    Broker(&'a BrokerInfo),
    /// The dynamic defaults of all brokers.
    Cluster,
}

impl ConfigResource<'_> {
    fn resource_type(self) -> i8 {
        match self {
            Self::Topic(_) => TOPIC,
            Self::Group(_) => GROUP,
            Self::Broker(_) | Self::Cluster => BROKER,
        }
    }

    fn name(self) -> String {
        match self {
            Self::Topic(name) | Self::Group(name) => name.to_owned(),
            Self::Broker(broker) => broker.id.to_string(),
            Self::Cluster => String::new(),
        }
    }

    fn subject(self) -> Subject {
        match self {
            Self::Topic(name) => Subject::topic(name),
            Self::Group(id) => Subject::group(id),
            Self::Broker(broker) => Subject::new(&format!("broker {}", broker.id)),
            Self::Cluster => Subject::new("cluster config"),
        }
    }
}

/// A config and its effective value.
#[derive(Clone, Debug, Serialize)]
pub struct Config {
    /// The config's name, such as `retention.ms`.
    pub name: String,
    /// The value, or `None` if it has none or is sensitive.
    pub value: Option<String>,
    /// Where the value comes from.
    pub source: ConfigSource,
    /// Whether the config cannot be altered.
    pub is_read_only: bool,
}

/// The level at which a config is set (KIP-226).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConfigSource {
    /// On the topic.
    Topic,
    /// On the group.
    Group,
    /// Dynamically, on one broker.
    Broker,
    /// Dynamically, for all brokers.
    Cluster,
    /// In the broker's startup configuration.
    Static,
    /// Nowhere.
    Default,
}

impl ConfigSource {
    /// Converts the `config_source` of a `DescribeConfigs` response.
    fn from_code(code: i8) -> Self {
        match code {
            1 => Self::Topic,
            2 => Self::Broker,
            3 => Self::Cluster,
            4 => Self::Static,
            8 => Self::Group,
            _ => Self::Default,
        }
    }
}

fn to_configs(resource: ConfigResource<'_>, result: &DescribeConfigsResult) -> Result<Vec<Config>> {
    check(result.error_code, result.error_message.as_ref(), || resource.subject())?;
    let configs = result.configs.iter().map(|config| Config {
        name: config.name.to_string(),
        value: config.value.as_deref().map(str::to_owned),
        source: ConfigSource::from_code(config.config_source),
        is_read_only: config.read_only,
    });
    let mut configs: Vec<_> = configs.collect();
    configs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(configs)
}

fn to_request_entry(resource: ConfigResource<'_>, names: &[&str]) -> DescribeConfigsResource {
    let names = (!names.is_empty()).then(|| names.iter().map(|name| wire_string(name)).collect());
    DescribeConfigsResource::default()
        .with_resource_type(resource.resource_type())
        .with_resource_name(wire_string(&resource.name()))
        .with_configuration_keys(names)
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Returns all configs of a resource, sorted by name.
    pub async fn describe_configs(&self, resource: ConfigResource<'_>) -> Result<Vec<Config>> {
        let request =
            DescribeConfigsRequest::default().with_resources(vec![to_request_entry(resource, &[])]);
        let mut response = match resource {
            ConfigResource::Broker(broker) => self.send_to(&broker.endpoint(), &request).await?,
            _ => self.send(&request).await?,
        };
        to_configs(resource, &response.results.pop().unwrap_or_default())
    }

    /// Returns the named configs of several topics, in one request.
    pub async fn describe_topic_configs(
        &self,
        topics: &[String],
        names: &[&str],
    ) -> Result<Results<String, Vec<Config>>> {
        let entries =
            topics.iter().map(|topic| to_request_entry(ConfigResource::Topic(topic), names));
        let request = DescribeConfigsRequest::default().with_resources(entries.collect());
        let results = self.send(&request).await?.results.into_iter().map(|result| {
            let topic = &*result.resource_name;
            (topic.to_owned(), to_configs(ConfigResource::Topic(topic), &result))
        });
        Ok(results.collect())
    }

    /// Sets configs, or resets those whose value is `None`, atomically. Others are unchanged.
    pub async fn alter_configs(
        &self,
        resource: ConfigResource<'_>,
        changes: &[(String, Option<String>)],
    ) -> Result<()> {
        let changes = changes.iter().map(|(name, value)| {
            AlterableConfig::default()
                .with_name(wire_string(name))
                .with_config_operation(if value.is_some() { SET } else { DELETE })
                .with_value(value.as_deref().map(wire_string))
        });
        let entry = AlterConfigsResource::default()
            .with_resource_type(resource.resource_type())
            .with_resource_name(wire_string(&resource.name()))
            .with_configs(changes.collect());
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![entry]);
        for result in self.send_once(&request).await?.responses {
            check(result.error_code, result.error_message.as_ref(), || resource.subject())?;
        }
        Ok(())
    }
}
