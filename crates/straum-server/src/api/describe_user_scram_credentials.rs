//! `DescribeUserScramCredentials`: the mechanisms by which users can log in. No key is told.

use std::collections::BTreeMap;

use kafka_protocol::error::ResponseError::{DuplicateResource, ResourceNotFound};
use kafka_protocol::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use kafka_protocol::messages::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::{error_fields, text};
use crate::broker::Broker;
use crate::metadata::credentials::{Credential, Scram};
use crate::server::call::RequestContext;

pub(crate) fn answer(
    broker: &mut Broker,
    request: &DescribeUserScramCredentialsRequest,
    context: &RequestContext,
) -> DescribeUserScramCredentialsResponse {
    if let Err(error) = context.access(&broker.topics).cluster() {
        return DescribeUserScramCredentialsResponse::default().with_error_code(error.code());
    }
    let mut asked = BTreeMap::<StrBytes, usize>::new();
    for user in request.users.iter().flatten() {
        *asked.entry(user.name.clone()).or_default() += 1;
    }
    if asked.is_empty() {
        asked.extend(broker.users().map(|user| (StrBytes::from_string(user.to_owned()), 1)));
    }
    let results = asked.into_iter().map(|(user, times)| describe(broker, &user, times)).collect();
    DescribeUserScramCredentialsResponse::default().with_results(results)
}

fn describe(broker: &Broker, user: &StrBytes, times: usize) -> DescribeUserScramCredentialsResult {
    let result = DescribeUserScramCredentialsResult::default();
    let found =
        Scram::ALL.iter().filter_map(|scram| Credential::find(&broker.journal, *scram, user));
    let infos: Vec<_> = found
        .map(|credential| {
            let info = CredentialInfo::default().with_mechanism(credential.scram.number());
            info.with_iterations(credential.iterations.cast_signed())
        })
        .collect();
    let outcome = if times > 1 {
        Err((DuplicateResource, "the user is in the request more than once".into()))
    } else if infos.is_empty() {
        Err((ResourceNotFound, format!("there is no user {}", &**user)))
    } else {
        Ok(())
    };
    let infos = if outcome.is_ok() { infos } else { Vec::new() };
    let (error_code, message) = error_fields(outcome);
    let result = result.with_user(text(user)).with_credential_infos(infos);
    result.with_error_code(error_code).with_error_message(message)
}
