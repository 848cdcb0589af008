//! `DescribeClientQuotas`: there are no quotas. Kafka's `kafka-configs` asks for them before it
//! lists users.

use kafka_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};

use super::{error_fields, with_message};
use crate::api::call::RequestContext;
use crate::broker::Broker;

pub(crate) fn handle(
    broker: &Broker,
    _: &DescribeClientQuotasRequest,
    context: &RequestContext,
) -> DescribeClientQuotasResponse {
    let allowed = context.access(broker.image()).cluster();
    let entries = allowed.is_ok().then(Vec::new);
    let (error_code, message) = error_fields(allowed.map_err(with_message));
    DescribeClientQuotasResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
        .with_entries(entries)
}
