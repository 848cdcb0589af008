//! `ApiVersions`: lists the supported APIs and versions, and the `transaction.version` feature. The
//! client software name is ignored.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiVersionsResponse;
use kafka_protocol::messages::api_versions_response::{
    ApiVersion, FinalizedFeatureKey, SupportedFeatureKey,
};
use kafka_protocol::protocol::StrBytes;

use super::{APIS, ApiSpec};
use crate::api::call::{ApiCall, PendingResponse, ResponseResult, ready_response};
use crate::metadata::image::SUPPORTED_CLUSTER_VERSION;

/// The feature that lets producers bump their epoch with each transaction (KIP-890).
const TRANSACTION_VERSION_FEATURE: StrBytes = StrBytes::from_static_str("transaction.version");

/// The first version whose response may list supported features. Listing them in earlier versions
/// would prevent Kafka 3.3 to 3.7 clients from connecting (KAFKA-17492).
const FIRST_VERSION_WITH_SUPPORTED_FEATURES: i16 = 4;

pub(crate) fn handle(call: &ApiCall) -> PendingResponse {
    let finalized = FinalizedFeatureKey::default()
        .with_name(TRANSACTION_VERSION_FEATURE)
        .with_min_version_level(2)
        .with_max_version_level(2);
    let mut response = supported_apis_response(0)
        .with_finalized_features_epoch(SUPPORTED_CLUSTER_VERSION.into())
        .with_finalized_features(vec![finalized]);
    if call.context.version >= FIRST_VERSION_WITH_SUPPORTED_FEATURES {
        let supported = SupportedFeatureKey::default()
            .with_name(TRANSACTION_VERSION_FEATURE)
            .with_max_version(2);
        response.supported_features = vec![supported];
    }
    ready_response(call.response_framer().encode(&response))
}

fn supported_apis_response(error_code: i16) -> ApiVersionsResponse {
    let version_range = |api: &ApiSpec| {
        let version = ApiVersion::default().with_api_key(api.key as i16);
        version.with_min_version(api.min_advertised_version).with_max_version(*api.versions.end())
    };
    let api_keys = APIS.iter().map(version_range).collect();
    ApiVersionsResponse::default().with_error_code(error_code).with_api_keys(api_keys)
}

/// Builds the response to an unsupported version: a version 0 response with an error and the
/// supported versions, so that the client can retry (KIP-511).
pub(crate) fn unsupported_version_response(call: &ApiCall) -> ResponseResult {
    let mut framer = call.response_framer();
    framer.version = 0;
    framer.encode(&supported_apis_response(ResponseError::UnsupportedVersion.code()))
}
