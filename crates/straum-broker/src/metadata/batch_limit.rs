//! Reports a `max.message.bytes` that the memory budget cannot honor. Such a value is accepted, as
//! in Kafka, because other brokers may have a larger budget. This file never rejects anything.

use std::sync::Arc;

use crate::limits::allotments::{MAX_REQUEST_BYTES, MemoryAllotments};
use crate::metadata::acls::Resource;
use crate::metadata::configs::{ConfigMap, TopicConfigs};
use crate::metadata::image::MetadataImage;

const TOPIC_CONFIG: &str = "max.message.bytes";
const BROKER_CONFIG: &str = "message.max.bytes";

const MIB: usize = 1 << 20;

/// The budget that a batch needs for each of its bytes: see [`MemoryAllotments::max_batch_bytes`].
const BUDGET_PER_BATCH_BYTE: usize = 10;

/// The budget that allows the largest batch, in MiB.
const SUFFICIENT_BUDGET_MIB: usize = 1_024;

/// Returns whether the config with this name sets the maximum size of a record batch.
pub(crate) fn applies_to(name: &str) -> bool {
    [TOPIC_CONFIG, BROKER_CONFIG].contains(&name)
}

/// Returns the sentence that states the limit in the documentation of the config.
pub(crate) fn describe(memory: MemoryAllotments) -> String {
    format!("This broker accepts no batch above {} bytes.", memory.max_batch_bytes())
}

/// Logs a warning if a stored config allows larger batches than the budget does.
pub(crate) fn check_config(
    resource: Resource<'_>,
    name: &str,
    value: &str,
    memory: MemoryAllotments,
) {
    if applies_to(name)
        && let Ok(value_bytes) = value.trim().parse()
    {
        check_value(resource, name, value_bytes, memory);
    }
}

/// Logs a warning for the cluster's default, and for each topic's override, that allows larger
/// batches than the budget does.
pub fn check_image(image: &MetadataImage, memory: MemoryAllotments) {
    let defaults = TopicConfigs::new(ConfigMap::new(), Arc::clone(image.broker_configs()));
    check_value(Resource::Cluster, BROKER_CONFIG, defaults.max_message_bytes(), memory);
    for topic in image.topics_from("") {
        if let Some(value) = topic.configs.overrides().get(TOPIC_CONFIG) {
            check_config(Resource::Topic(&topic.name), TOPIC_CONFIG, value, memory);
        }
    }
}

fn check_value(resource: Resource<'_>, name: &str, value_bytes: usize, memory: MemoryAllotments) {
    let limit_bytes = memory.max_batch_bytes();
    if let Some(budget_mib) = required_budget_mib(value_bytes, limit_bytes) {
        tracing::warn!(
            %resource,
            config = name,
            value_bytes,
            limit_bytes,
            required_memory = %format_args!("{budget_mib}MiB"),
            "a config allows larger batches than this broker accepts; raise --memory"
        );
    }
}

/// Returns the budget that would honor a value, or `None` if a larger budget would change nothing.
fn required_budget_mib(value_bytes: usize, limit_bytes: usize) -> Option<usize> {
    let budget_mib = value_bytes.saturating_mul(BUDGET_PER_BATCH_BYTE).div_ceil(MIB);
    let is_limited = limit_bytes < value_bytes.min(MAX_REQUEST_BYTES);
    is_limited.then_some(budget_mib.min(SUFFICIENT_BUDGET_MIB))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_budget_is_the_smallest_that_honors_the_value() {
        let limit_bytes = |budget_mib| MemoryAllotments::new(budget_mib * MIB).max_batch_bytes();
        let value_bytes = 20 * MIB + 1;
        assert_eq!(required_budget_mib(value_bytes, limit_bytes(200)), Some(201));
        assert_eq!(required_budget_mib(value_bytes, limit_bytes(201)), None);
        assert_eq!(required_budget_mib(2_000 * MIB, limit_bytes(200)), Some(1_024));
        assert_eq!(required_budget_mib(2_000 * MIB, limit_bytes(1_024)), None);
    }
}
