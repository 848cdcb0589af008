//! Unsupported APIs, which are not advertised. They fail with `UNSUPPORTED_VERSION`, if the
//! response has an error field.

use kafka_protocol::error::ResponseError::UnsupportedVersion;
use kafka_protocol::messages::{self, ApiKey};

use super::{api_versions, name, produce};
use crate::api::call::{Call, CloseConnection, PendingResponse, ResponseResult, ready};

/// Builds the error response, for the APIs that have an error field.
macro_rules! refusal {
    ($call:expr, $($key:ident: $response:ident),* $(,)?) => {
        match ApiKey::try_from($call.key) {
            Ok(key) if !is_known(key, $call.context.version) => None,
            $(Ok(ApiKey::$key) => {
                let refusal = messages::$response::default().with_error_code(UnsupportedVersion.code());
                Some($call.frame().of(&refusal))
            })*
            _ => None,
        }
    };
}

fn is_known(key: ApiKey, version: i16) -> bool {
    let versions = key.valid_versions();
    (versions.min..=versions.max).contains(&version)
}

/// The error response; `None` if it has no error field.
fn refuse(call: &Call) -> Option<ResponseResult> {
    refusal!(
        call,
        Fetch: FetchResponse,
        SaslHandshake: SaslHandshakeResponse,
        InitProducerId: InitProducerIdResponse,
        SaslAuthenticate: SaslAuthenticateResponse,
        DescribeCluster: DescribeClusterResponse,
        GetTelemetrySubscriptions: GetTelemetrySubscriptionsResponse,
        PushTelemetry: PushTelemetryResponse,
    )
}

/// Rejects a request, or closes the connection if the response has no error field.
pub(crate) fn begin(call: &Call) -> Result<PendingResponse, CloseConnection> {
    let version = call.context.version;
    if call.key == ApiKey::ApiVersions as i16 {
        return Ok(ready(api_versions::unknown_version(call)));
    }
    if call.key == ApiKey::Produce as i16 && (0..3).contains(&version) {
        return produce::old::begin(call);
    }
    if let Some(refusal) = refuse(call) {
        return Ok(ready(refusal));
    }
    let name = name(call.key);
    Err(CloseConnection(format!("{name} version {version} is not served, and was not advertised")))
}
