//! `AlterUserScramCredentials`: gives users passwords, which the client has hashed, or removes users.

use std::collections::{BTreeSet, HashMap};

use kafka_protocol::error::ResponseError::{
    self, DuplicateResource, ResourceNotFound, UnacceptableCredential, UnsupportedSaslMechanism,
};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::{error_fields, in_words};
use crate::broker::{Broker, error_code};
use crate::metadata::credentials::{Credential, MAX_ITERATIONS, MIN_ITERATIONS, Scram};
use crate::server::call::RequestContext;

type Change<'a> = (Scram, &'a str, Option<Credential>);

type Refusal = (ResponseError, String);

pub(crate) fn answer(
    broker: &mut Broker,
    request: &AlterUserScramCredentialsRequest,
    context: &RequestContext,
) -> AlterUserScramCredentialsResponse {
    let outcomes = match context.access(&broker.topics).users() {
        Ok(()) => change(broker, request, context.client.is_private),
        Err(error) => {
            let names: BTreeSet<_> = names(request).collect();
            names.into_iter().map(|name| (name, Err(in_words(error)))).collect()
        }
    };
    let results = outcomes.into_iter().map(|(name, outcome)| {
        let (error_code, message) = error_fields(outcome);
        let result = AlterUserScramCredentialsResult::default().with_user(name.clone());
        result.with_error_code(error_code).with_error_message(message)
    });
    AlterUserScramCredentialsResponse::default().with_results(results.collect())
}

/// The users in a request, as often as they stand there.
fn names(request: &AlterUserScramCredentialsRequest) -> impl Iterator<Item = &StrBytes> {
    let deleted = request.deletions.iter().map(|deletion| &deletion.name);
    deleted.chain(request.upsertions.iter().map(|new| &new.name))
}

/// Carries out a request of a client that may change users. Returns the outcome for each of them.
fn change<'a>(
    broker: &mut Broker,
    request: &'a AlterUserScramCredentialsRequest,
    is_private: bool,
) -> Vec<(&'a StrBytes, Result<(), Refusal>)> {
    let mut times = HashMap::<&StrBytes, usize>::new();
    for name in names(request) {
        *times.entry(name).or_default() += 1;
    }
    let deletions = request.deletions.iter().map(|deletion| remove(broker, deletion));
    let upsertions = request.upsertions.iter().map(|new| give(new, is_private));
    let mut changes = Vec::new();
    let mut results = Vec::new();
    for (name, change) in names(request).zip(deletions.chain(upsertions)) {
        let outcome = match (times.remove(name), change) {
            (Some(1), Ok(change)) => {
                changes.push(change);
                Ok(())
            }
            (Some(1), Err(refusal)) => Err(refusal),
            (Some(_), _) => {
                Err((DuplicateResource, "the user is in the request more than once".into()))
            }
            (None, _) => continue,
        };
        results.push((name, outcome));
    }
    if let Err(refused) = broker.change_users(&changes) {
        for (_, outcome) in results.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
            *outcome = Err((error_code(&refused), refused.to_string()));
        }
    }
    results
}

fn check(user: &str, mechanism: i8) -> Result<Scram, Refusal> {
    if user.is_empty() {
        return Err((UnacceptableCredential, "a user needs a name".into()));
    }
    let scram = Scram::ALL.into_iter().find(|scram| scram.number() == mechanism);
    scram.ok_or_else(|| (UnsupportedSaslMechanism, format!("there is no mechanism {mechanism}")))
}

fn remove<'a>(
    broker: &Broker,
    deletion: &'a ScramCredentialDeletion,
) -> Result<Change<'a>, Refusal> {
    let scram = check(&deletion.name, deletion.mechanism)?;
    if Credential::find(&broker.journal, scram, &deletion.name).is_none() {
        return Err((ResourceNotFound, "the user has no such credential".into()));
    }
    Ok((scram, &deletion.name, None))
}

fn give(new: &ScramCredentialUpsertion, is_private: bool) -> Result<Change<'_>, Refusal> {
    let scram = check(&new.name, new.mechanism)?;
    let reason = if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&new.iterations) {
        format!("there must be {MIN_ITERATIONS} to {MAX_ITERATIONS} iterations")
    } else if new.salted_password.len() != scram.hash_bytes() || new.salt.is_empty() {
        "the salted password is none".into()
    } else if !is_private {
        // One can log in with it, and does not need the password.
        "a salted password is taken over TLS only, or from the broker's own machine".into()
    } else {
        let iterations = new.iterations.unsigned_abs();
        let credential = Credential::new(scram, &new.salt, iterations, &new.salted_password);
        return Ok((scram, &new.name, Some(credential)));
    };
    Err((UnacceptableCredential, reason))
}
