//! `DescribeUserScramCredentials`: lists the SCRAM mechanisms of users. Never reveals keys.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError::{DuplicateResource, ResourceNotFound};
use kafka_protocol::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use kafka_protocol::messages::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};
use kafka_protocol::protocol::StrBytes;
use straum_protocol::scram::ScramMechanism;

use crate::api::call::RequestContext;
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::read::ClusterView;
use crate::api::wire::to_wire_string;
use crate::metadata::credentials::ScramUsers;

pub(crate) fn handle(
    view: &ClusterView<'_>,
    request: &DescribeUserScramCredentialsRequest,
    context: &RequestContext,
) -> DescribeUserScramCredentialsResponse {
    if let Err(error) = context.authorizer(view.image).authorize_cluster() {
        return DescribeUserScramCredentialsResponse::default()
            .with_error_code(error.code())
            .with_error_message(None);
    }
    let users = view.image.users();
    let mut requested = BTreeMap::<StrBytes, usize>::new();
    for user in request.users.iter().flatten() {
        *requested.entry(user.name.clone()).or_default() += 1;
    }
    if requested.is_empty() {
        requested.extend(users.names().map(|user| (StrBytes::from_string(user.to_owned()), 1)));
    }
    let results = requested
        .into_iter()
        .map(|(user, occurrences)| describe_user(users, &user, occurrences))
        .collect();
    DescribeUserScramCredentialsResponse::default().with_results(results)
}

fn describe_user(
    users: &ScramUsers,
    user: &StrBytes,
    occurrences: usize,
) -> DescribeUserScramCredentialsResult {
    let result = DescribeUserScramCredentialsResult::default();
    let credentials =
        ScramMechanism::ALL.into_iter().filter_map(|scram| users.credential(scram, user));
    let infos: Vec<_> = credentials
        .map(|credential| {
            let info = CredentialInfo::default().with_mechanism(credential.mechanism.code());
            info.with_iterations(credential.iterations.cast_signed())
        })
        .collect();
    let outcome = if occurrences > 1 {
        let reason =
            "Cannot describe SCRAM credentials for the same user twice in a single request";
        Err(ApiError::new(DuplicateResource, format!("{reason}: {}", &**user)))
    } else if infos.is_empty() {
        let reason = "Attempt to describe a user credential that does not exist";
        Err(ApiError::new(ResourceNotFound, format!("{reason}: {}", &**user)))
    } else {
        Ok(())
    };
    let infos = if outcome.is_ok() { infos } else { Vec::new() };
    let error = ErrorFields::from(outcome).or_empty_message();
    let result = result.with_user(to_wire_string(user)).with_credential_infos(infos);
    result.with_error_code(error.code).with_error_message(error.message)
}
