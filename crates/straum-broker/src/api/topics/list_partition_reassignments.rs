//! `ListPartitionReassignments`: lists none, because every reassignment completes at once.

use kafka_protocol::messages::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};

use crate::api::call::RequestContext;
use crate::api::errors::to_error_code;
use crate::api::read::ClusterView;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    _: &ListPartitionReassignmentsRequest,
    context: &RequestContext,
) -> ListPartitionReassignmentsResponse {
    let error_code = to_error_code(&context.authorizer(view.image).authorize_cluster());
    ListPartitionReassignmentsResponse::default()
        .with_error_code(error_code)
        .with_error_message(None)
}
