//! Describes the cluster, and describes and alters configs and partition assignments.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterPartitionReassignmentsRequest, ApiVersionsRequest,
};

use crate::common::{
    Client, ConfigResource, Status, alter_config_request, describe_configs_request, str_bytes,
};

/// One config in a `DescribeConfigs` response.
#[derive(Debug, PartialEq)]
pub(crate) struct DescribedConfig {
    /// Empty if the value is null.
    pub(crate) value: String,
    /// Kafka's config source: where the value was set.
    pub(crate) source: i8,
}

impl Client {
    /// Returns whether the broker responds to `ApiVersions`, rather than closing the connection.
    pub(crate) async fn is_served(&mut self) -> bool {
        self.try_call(&ApiVersionsRequest::default(), 3).await.is_some()
    }

    /// Returns the IDs of the brokers that `Metadata` lists.
    pub(crate) async fn live_brokers(&mut self) -> Vec<i32> {
        let brokers = self.metadata("t", false).await.brokers;
        brokers.iter().map(|broker| *broker.node_id).collect()
    }

    /// Returns all configs of a resource by name.
    pub(crate) async fn describe_configs(
        &mut self,
        resource: ConfigResource<'_>,
    ) -> BTreeMap<String, DescribedConfig> {
        let described =
            self.request(&describe_configs_request(resource), 4).await.results.remove(0);
        assert_eq!(described.error_code, 0, "{:?}", described.error_message);
        let configs = described.configs.into_iter().map(|config| {
            let value = config.value.unwrap_or_default().to_string();
            (config.name.to_string(), DescribedConfig { value, source: config.config_source })
        });
        configs.collect()
    }

    /// Sets one config with `IncrementalAlterConfigs`.
    pub(crate) async fn set_config(
        &mut self,
        resource: ConfigResource<'_>,
        name: &str,
        value: &str,
    ) -> Status {
        self.alter_config(resource, name, Some(value)).await
    }

    /// Resets one config to its default with `IncrementalAlterConfigs`.
    pub(crate) async fn reset_config(
        &mut self,
        resource: ConfigResource<'_>,
        name: &str,
    ) -> Status {
        self.alter_config(resource, name, None).await
    }

    async fn alter_config(
        &mut self,
        resource: ConfigResource<'_>,
        name: &str,
        value: Option<&str>,
    ) -> Status {
        let request = alter_config_request(resource, name, value);
        let altered = self.request(&request, 1).await.responses.remove(0);
        Status::new(altered.error_code, altered.error_message)
    }

    /// Replaces all configs of a resource with `AlterConfigs`. Returns the error code.
    pub(crate) async fn replace_configs(
        &mut self,
        resource: ConfigResource<'_>,
        configs: &[(&str, Option<&str>)],
    ) -> i16 {
        let configs = configs.iter().map(|(name, value)| {
            AlterableConfig::default().with_name(str_bytes(name)).with_value(value.map(str_bytes))
        });
        let resource = AlterConfigsResource::default()
            .with_resource_type(resource.type_code())
            .with_resource_name(resource.name())
            .with_configs(configs.collect());
        let request = AlterConfigsRequest::default().with_resources(vec![resource]);
        self.request(&request, 2).await.responses[0].error_code
    }

    /// Sends `AlterPartitionReassignments`. Returns the error of each partition of the first topic.
    pub(crate) async fn reassign_partitions(
        &mut self,
        request: AlterPartitionReassignmentsRequest,
    ) -> Vec<Option<ResponseError>> {
        let partitions = self.request(&request, 1).await.responses.remove(0).partitions;
        let codes = partitions.iter().map(|partition| partition.error_code);
        codes.map(ResponseError::try_from_code).collect()
    }
}
