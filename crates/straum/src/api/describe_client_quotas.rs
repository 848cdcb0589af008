//! `DescribeClientQuotas`: always returns an empty list, since quotas are not supported.
//! `kafka-configs` sends this request before it lists users.

use kafka_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};

use super::{error_code_and_message, to_api_error};
use crate::api::call::RequestContext;
use crate::broker::Broker;

pub(crate) fn handle(
    broker: &Broker,
    _: &DescribeClientQuotasRequest,
    context: &RequestContext,
) -> DescribeClientQuotasResponse {
    let authorized = context.authorizer(broker.image()).authorize_cluster();
    let entries = authorized.is_ok().then(Vec::new);
    let (error_code, message) = error_code_and_message(authorized.map_err(to_api_error));
    DescribeClientQuotasResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
        .with_entries(entries)
}
