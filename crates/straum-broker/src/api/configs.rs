//! The configs of topics, groups and brokers, and client quotas.

pub(super) mod alter_client_quotas;
pub(super) mod alter_configs;
mod broker_logger;
pub(super) mod describe_client_quotas;
pub(super) mod describe_configs;
mod described_resources;
pub(super) mod incremental_alter_configs;
pub(super) mod list_config_resources;
pub(super) mod resources;
