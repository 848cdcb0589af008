//! `ApiVersions`: the supported APIs and versions, and the transaction version. The client's
//! software name is ignored.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiVersionsResponse;
use kafka_protocol::messages::api_versions_response::{
    ApiVersion, FinalizedFeatureKey, SupportedFeatureKey,
};
use kafka_protocol::protocol::StrBytes;

use super::{APIS, Api};
use crate::api::call::{Call, PendingResponse, ResponseResult, ready};
use crate::metadata::image::SUPPORTED_CLUSTER_VERSION;

/// The feature that lets producers have a new epoch for each transaction (KIP-890).
const TRANSACTIONS: StrBytes = StrBytes::from_static_str("transaction.version");

/// The first version that may list supported features. In earlier ones they would keep clients of
/// Kafka 3.3 to 3.7 from connecting (KAFKA-17492).
const FIRST_WITH_SUPPORTED: i16 = 4;

pub(crate) fn begin(call: &Call) -> PendingResponse {
    let finalized = FinalizedFeatureKey::default()
        .with_name(TRANSACTIONS)
        .with_min_version_level(2)
        .with_max_version_level(2);
    let mut response = supported_apis(0)
        .with_finalized_features_epoch(SUPPORTED_CLUSTER_VERSION.into())
        .with_finalized_features(vec![finalized]);
    if call.context.version >= FIRST_WITH_SUPPORTED {
        let supported = SupportedFeatureKey::default().with_name(TRANSACTIONS).with_max_version(2);
        response.supported_features = vec![supported];
    }
    ready(call.frame().of(&response))
}

fn supported_apis(error_code: i16) -> ApiVersionsResponse {
    let version = |api: &Api| {
        let version = ApiVersion::default().with_api_key(api.key as i16);
        version.with_min_version(api.advertised).with_max_version(*api.versions.end())
    };
    let api_keys = APIS.iter().map(version).collect();
    ApiVersionsResponse::default().with_error_code(error_code).with_api_keys(api_keys)
}

/// The response to an unknown version: version 0 with an error and the list, so that the client can
/// retry (KIP-511).
pub(crate) fn unknown_version(call: &Call) -> ResponseResult {
    let mut frame = call.frame();
    frame.version = 0;
    frame.of(&supported_apis(ResponseError::UnsupportedVersion.code()))
}
