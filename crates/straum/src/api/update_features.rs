//! `UpdateFeatures`: accepts the level that a feature already has, and no other (KIP-584).

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::update_features_response::UpdatableFeatureResult;
use kafka_protocol::messages::{UpdateFeaturesRequest, UpdateFeaturesResponse};

use super::admin::ApiError;
use super::api_versions::FEATURES;
use super::call::{ClusterView, RequestContext};
use super::{error_code_and_message, to_api_error};

/// The first version without a result for each feature.
const FIRST_VERSION_WITHOUT_RESULTS: i16 = 2;

pub(crate) fn handle(
    view: &ClusterView,
    request: &UpdateFeaturesRequest,
    context: &RequestContext,
) -> UpdateFeaturesResponse {
    let authorized = context.authorizer(&view.image).authorize_cluster().map_err(to_api_error);
    let result = authorized.and_then(|()| request.feature_updates.iter().try_for_each(validate));
    let has_results = result.is_ok() && context.version < FIRST_VERSION_WITHOUT_RESULTS;
    let results = request.feature_updates.iter().filter(|_| has_results).map(|update| {
        UpdatableFeatureResult::default()
            .with_feature(update.feature.clone())
            .with_error_message(None)
    });
    let (error_code, message) = error_code_and_message(result);
    UpdateFeaturesResponse::default()
        .with_error_code(error_code)
        .with_error_message(message)
        .with_results(results.collect())
}

fn validate(update: &FeatureUpdateKey) -> Result<(), ApiError> {
    let (name, requested) = (update.feature.as_str(), update.max_version_level);
    let level = FEATURES.iter().find(|(known, _)| *known == name).map_or(0, |(_, level)| *level);
    if requested == level {
        return Ok(());
    }
    let reason = format!(
        "invalid update version {requested} for feature {name}: this broker supports only version {level}"
    );
    Err((ResponseError::InvalidUpdateVersion, reason))
}
