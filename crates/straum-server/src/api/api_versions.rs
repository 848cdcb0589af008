//! `ApiVersions`: the requests that are served, with their versions, and the version of transactions. The client's name is ignored.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiVersionsResponse;
use kafka_protocol::messages::api_versions_response::{
    ApiVersion, FinalizedFeatureKey, SupportedFeatureKey,
};
use kafka_protocol::protocol::StrBytes;

use super::{APIS, Api};
use crate::server::call::{Call, PendingResponse, ResponseResult};

/// The feature that lets producers have a new epoch for each transaction (KIP-890).
const TRANSACTIONS: StrBytes = StrBytes::from_static_str("transaction.version");

/// The first version that may say what is supported. With an earlier one, clients of Kafka 3.3 to 3.7 would not connect
/// (KAFKA-17492).
const FIRST_WITH_SUPPORTED: i16 = 4;

pub(crate) fn begin(call: &Call) -> PendingResponse {
    let frame = call.frame();
    let offered = call.server.broker.read(|broker| broker.transactions_epoch());
    Box::pin(async move {
        let response = answer(0);
        let Some(epoch) = offered.await? else { return frame.of(&response) };
        let finalized = FinalizedFeatureKey::default()
            .with_name(TRANSACTIONS)
            .with_min_version_level(2)
            .with_max_version_level(2);
        let response =
            response.with_finalized_features_epoch(epoch).with_finalized_features(vec![finalized]);
        if frame.version < FIRST_WITH_SUPPORTED {
            return frame.of(&response);
        }
        let supported = SupportedFeatureKey::default().with_name(TRANSACTIONS).with_max_version(2);
        frame.of(&response.with_supported_features(vec![supported]))
    })
}

fn answer(error_code: i16) -> ApiVersionsResponse {
    let version = |api: &Api| {
        let version = ApiVersion::default().with_api_key(api.key as i16);
        version.with_min_version(api.advertised).with_max_version(*api.versions.end())
    };
    let api_keys = APIS.iter().map(version).collect();
    ApiVersionsResponse::default().with_error_code(error_code).with_api_keys(api_keys)
}

/// The response to an unknown version: version 0 with an error and the list, so that the client can ask again
/// (KIP-511).
pub(crate) fn unknown_version(call: &Call) -> ResponseResult {
    let mut frame = call.frame();
    frame.version = 0;
    frame.of(&answer(ResponseError::UnsupportedVersion.code()))
}
