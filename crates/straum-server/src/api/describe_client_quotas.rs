//! `DescribeClientQuotas`: there are no quotas. Kafka's `kafka-configs` asks for them before it lists users.

use kafka_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};

use super::{error_fields, in_words};
use crate::broker::Broker;
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    _: &DescribeClientQuotasRequest,
    context: &RequestContext,
) -> DescribeClientQuotasResponse {
    let allowed = context.access(&broker.topics).cluster();
    let entries = allowed.is_ok().then(Vec::new);
    let (error_code, message) = error_fields(allowed.map_err(in_words));
    DescribeClientQuotasResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
        .with_entries(entries)
}
