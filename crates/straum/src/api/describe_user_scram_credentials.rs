//! `DescribeUserScramCredentials`: the SCRAM mechanisms of users. It reveals no keys.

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
use crate::api::call::RequestContext;
use crate::broker::Broker;
use crate::metadata::credentials::{Scram, Users};

pub(crate) fn handle(
    broker: &Broker,
    request: &DescribeUserScramCredentialsRequest,
    context: &RequestContext,
) -> DescribeUserScramCredentialsResponse {
    if let Err(error) = context.access(broker.image()).cluster() {
        return DescribeUserScramCredentialsResponse::default().with_error_code(error.code());
    }
    let users = broker.image().users();
    let mut asked = BTreeMap::<StrBytes, usize>::new();
    for user in request.users.iter().flatten() {
        *asked.entry(user.name.clone()).or_default() += 1;
    }
    if asked.is_empty() {
        asked.extend(users.names().map(|user| (StrBytes::from_string(user.to_owned()), 1)));
    }
    let results = asked.into_iter().map(|(user, times)| describe(users, &user, times)).collect();
    DescribeUserScramCredentialsResponse::default().with_results(results)
}

fn describe(users: &Users, user: &StrBytes, times: usize) -> DescribeUserScramCredentialsResult {
    let result = DescribeUserScramCredentialsResult::default();
    let found = Scram::ALL.into_iter().filter_map(|scram| users.credential(scram, user));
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
