//! `UpdateFeatures`: raises the cluster version (KIP-584). Kafka's own features accept only the
//! level that they already have.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::update_features_response::UpdatableFeatureResult;
use kafka_protocol::messages::{UpdateFeaturesRequest, UpdateFeaturesResponse};
use straum_engine::WriteBatch;

use super::api_versions::FEATURES;
use crate::api::call::{ApiCall, CloseConnection};
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::AdminOperation;
use crate::broker::Broker;
use crate::metadata::acls::Resource;
use crate::metadata::cluster_version::{ClusterVersion, VersionLimit};
use crate::metadata::registers::{CLUSTER_VERSION, set_register};

/// The first version without a result for each feature.
const FIRST_VERSION_WITHOUT_RESULTS: i16 = 2;

/// Kafka's upgrade type for raising a level.
const UPGRADE: i8 = 1;

pub(crate) async fn handle(
    call: ApiCall,
    request: UpdateFeaturesRequest,
) -> Result<UpdateFeaturesResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, request.timeout_ms).await?;
    // An older broker that registers after this read stops when it sees the new version.
    let limit = call.server.broker.read_applied(Broker::max_cluster_version).await?;
    let updates = &request.feature_updates;
    // As in Kafka, the last update of a repeated feature counts.
    let own_update = updates.iter().rfind(|update| &*update.feature == ClusterVersion::FEATURE);
    let target = own_update.map(|update| update.max_version_level);
    let audit = target.map(|level| {
        let details = format_args!("{}={level}", ClusterVersion::FEATURE);
        call.context.audit(Resource::Cluster, details).unless(request.validate_only)
    });
    let result = admin.propose(|image| {
        call.context.authorizer(image).authorize_cluster().map_err(|error| {
            ApiError::new(error, "updating features requires Alter on the cluster")
        })?;
        let current = image.cluster_version();
        let mut batch = WriteBatch::default();
        updates.iter().try_for_each(|update| validate(update, current, limit))?;
        if let Some(level) = target.filter(|level| level.cast_unsigned() > current.level)
            && !request.validate_only
        {
            batch.require_version(CLUSTER_VERSION, current.epoch);
            batch.push(&set_register(CLUSTER_VERSION, level.to_string().as_bytes()));
        }
        Ok((batch, ()))
    });
    let error = ErrorFields::from(result.await);
    if let Some(audit) = audit {
        audit.finish(error.code);
    }
    let has_results = error.code == 0 && call.context.version < FIRST_VERSION_WITHOUT_RESULTS;
    let results = updates.iter().filter(|_| has_results).map(|update| {
        UpdatableFeatureResult::default()
            .with_feature(update.feature.clone())
            .with_error_message(None)
    });
    Ok(UpdateFeaturesResponse::default()
        .with_error_code(error.code)
        .with_error_message(error.message)
        .with_results(results.collect()))
}

fn validate(
    update: &FeatureUpdateKey,
    current: ClusterVersion,
    VersionLimit { max_level, node_id: limiting_broker }: VersionLimit,
) -> Result<(), ApiError> {
    let name = update.feature.as_str();
    let requested = update.max_version_level;
    let reason = if name != ClusterVersion::FEATURE {
        let level =
            FEATURES.iter().find(|(known, _)| *known == name).map_or(0, |(_, level)| *level);
        (requested != level).then(|| format!("this broker supports only version {level}"))
    } else if requested < current.level.cast_signed() {
        Some(format!("the cluster has version {}, which cannot be lowered", current.level))
    } else if requested > current.level.cast_signed() && update.upgrade_type != UPGRADE {
        Some(format!("the cluster has version {}, which only an upgrade can raise", current.level))
    } else {
        let is_unsupported = requested.cast_unsigned() > max_level.max(current.level);
        is_unsupported
            .then(|| format!("broker {limiting_broker} supports at most version {max_level}"))
    };
    reason.map_or(Ok(()), |reason| {
        let message = format!("invalid update version {requested} for feature {name}: {reason}");
        Err(ApiError::new(ResponseError::InvalidUpdateVersion, message))
    })
}
