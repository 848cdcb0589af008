//! `ElectLeaders`: has nothing to do, because a partition's preferred replica always leads it.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_protocol::messages::{ElectLeadersRequest, ElectLeadersResponse};

use crate::api::call::RequestContext;
use crate::api::errors::to_error_code;
use crate::api::read::ClusterView;

/// The first version with a top-level error code.
const FIRST_VERSION_WITH_ERROR: i16 = 1;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &ElectLeadersRequest,
    context: &RequestContext,
) -> ElectLeadersResponse {
    let authorizer = context.authorizer(view.image);
    // As in Kafka, a request for all partitions lists only those whose leader has changed.
    let results = request.topic_partitions.iter().flatten().map(|requested| {
        let topic = authorizer.topic_as_cluster_admin(&requested.topic);
        let partitions = requested.partitions.iter().map(|partition| {
            let error = match topic.map(|topic| topic.log_name(*partition)) {
                Ok(Some(_)) => ResponseError::ElectionNotNeeded,
                Ok(None) => ResponseError::UnknownTopicOrPartition,
                Err(error) => error,
            };
            let result = PartitionResult::default().with_partition_id(*partition);
            result.with_error_code(error.code()).with_error_message(None)
        });
        let result = ReplicaElectionResult::default().with_topic(requested.topic.clone());
        result.with_partition_result(partitions.collect())
    });
    let mut response = ElectLeadersResponse::default();
    if context.version >= FIRST_VERSION_WITH_ERROR {
        response.error_code = to_error_code(&authorizer.authorize_cluster());
    }
    response.with_replica_election_results(results.collect())
}
