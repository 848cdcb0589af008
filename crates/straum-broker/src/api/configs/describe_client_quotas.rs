//! `DescribeClientQuotas`: lists the quotas whose entities match a filter (KIP-546).

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError::{InvalidRequest, UnsupportedVersion};
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::describe_client_quotas_response::{EntityData, EntryData, ValueData};
use kafka_protocol::messages::{DescribeClientQuotasRequest, DescribeClientQuotasResponse};
use kafka_protocol::protocol::StrBytes;

use crate::api::call::RequestContext;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;
use crate::metadata::client_quotas::{EntityName, QuotaEntity, QuotaKind, QuotaRates};

/// Kafka's match types: a given name, the default entity, and any entity.
const MATCH_NAME: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

/// The name that each filtered entity type must have. `None` accepts any name, and the default.
type Filter<'a> = BTreeMap<&'a str, Option<EntityName<'a>>>;

pub(crate) fn handle(
    ClusterView { image, .. }: &ClusterView<'_>,
    request: &DescribeClientQuotasRequest,
    context: &RequestContext,
) -> DescribeClientQuotasResponse {
    let authorized = context.authorizer(image).authorize_cluster().map_err(ApiError::from);
    let filter = authorized.and_then(|()| parse_filter(&request.components));
    let entries = filter.as_ref().ok().map(|filter| {
        let entities = image.client_quotas().entities();
        let matching = entities.filter(|(entity, _)| matches(entity, filter, request.strict));
        matching.map(describe_entity).collect()
    });
    let error = ErrorFields::from(filter.map(|_| ())).or_empty_message();
    DescribeClientQuotasResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
        .with_entries(entries)
}

fn parse_filter(components: &[ComponentData]) -> Result<Filter<'_>, ApiError> {
    let invalid = |reason: &str| Err(ApiError::new(InvalidRequest, reason));
    let mut filter = Filter::new();
    for component in components {
        match &*component.entity_type {
            "user" | "client-id" | "ip" => {}
            "" => return invalid("the entity type must not be empty"),
            other => {
                return Err(ApiError::new(
                    UnsupportedVersion,
                    format!("unsupported entity type {other}"),
                ));
            }
        }
        let name = match (component.match_type, component._match.as_deref()) {
            (MATCH_NAME, Some(name)) => Some(EntityName::Name(name.into())),
            (MATCH_DEFAULT, None) => Some(EntityName::Default),
            (MATCH_ANY, None) => None,
            _ => return invalid("the match type must be 0 with a name, or 1 or 2 without one"),
        };
        if filter.insert(&component.entity_type, name).is_some() {
            return invalid("an entity type cannot occur more than once in the filter");
        }
    }
    if filter.contains_key("ip") && filter.len() > 1 {
        return invalid("an ip filter cannot be combined with a user or client-id filter");
    }
    Ok(filter)
}

fn components<'a>(
    entity: &'a QuotaEntity<'a>,
) -> impl Iterator<Item = (&'static str, &'a EntityName<'a>)> {
    let components = [("user", &entity.user), ("client-id", &entity.client_id)];
    components.into_iter().filter_map(|(entity_type, name)| Some((entity_type, name.as_ref()?)))
}

/// Returns whether an entity has every component of the filter, and if `is_strict`, no other.
fn matches(entity: &QuotaEntity<'_>, filter: &Filter<'_>, is_strict: bool) -> bool {
    let matching = components(entity).filter(|(entity_type, name)| {
        filter
            .get(entity_type)
            .is_some_and(|wanted| wanted.as_ref().is_none_or(|wanted| wanted == *name))
    });
    matching.count() == filter.len() && (!is_strict || components(entity).count() == filter.len())
}

fn describe_entity((entity, rates): (&QuotaEntity<'_>, &QuotaRates)) -> EntryData {
    let component = |(entity_type, name): (_, &EntityName<'_>)| {
        let name = match name {
            EntityName::Default => None,
            EntityName::Name(name) => Some(to_wire_string(name)),
        };
        let entity_type = StrBytes::from_static_str(entity_type);
        EntityData::default().with_entity_type(entity_type).with_entity_name(name)
    };
    let value = |(kind, rate): (&QuotaKind, &f64)| {
        ValueData::default().with_key(StrBytes::from_static_str(kind.key())).with_value(*rate)
    };
    EntryData::default()
        .with_entity(components(entity).map(component).collect())
        .with_values(rates.iter().map(value).collect())
}
