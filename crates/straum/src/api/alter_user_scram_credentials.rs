//! `AlterUserScramCredentials`: upserts and deletes SCRAM credentials. The client salts the
//! password.

use std::collections::{BTreeSet, HashMap};

use kafka_protocol::error::ResponseError::{
    DuplicateResource, ResourceNotFound, UnacceptableCredential, UnsupportedSaslMechanism,
};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
};
use kafka_protocol::protocol::StrBytes;
use straum_engine::WriteBatch;

use super::admin::{Admin, ApiError, MAX_TIMEOUT_MS};
use super::call::{Call, CloseConnection, RequestContext};
use super::{error_fields, with_message};
use crate::metadata::credentials::{
    self, Credential, MAX_ITERATIONS, MIN_ITERATIONS, Scram, Users,
};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers;

/// A mechanism and its new credential; `None` deletes it.
type Change = (Scram, Option<Credential>);

/// The result for each user of a request.
type UserResults<'a> = Vec<(&'a StrBytes, Result<(), ApiError>)>;

pub(crate) async fn handle(
    call: Call,
    request: AlterUserScramCredentialsRequest,
) -> Result<AlterUserScramCredentialsResponse, CloseConnection> {
    let admin = Admin::begin(&call, MAX_TIMEOUT_MS).await?;
    let changed = admin.change(|image| Ok(plan(image, &request, &call.context))).await;
    let outcomes = changed.unwrap_or_else(|error| {
        let (_, validated) = plan(admin.image(), &request, &call.context);
        validated.into_iter().map(|(name, valid)| (name, valid.and(Err(error.clone())))).collect()
    });
    let results = outcomes.into_iter().map(|(name, outcome)| {
        let (error_code, message) = error_fields(outcome);
        let result = AlterUserScramCredentialsResult::default().with_user(name.clone());
        result.with_error_code(error_code).with_error_message(message)
    });
    Ok(AlterUserScramCredentialsResponse::default().with_results(results.collect()))
}

/// The user names in a request, including duplicates.
fn names(request: &AlterUserScramCredentialsRequest) -> impl Iterator<Item = &StrBytes> {
    let deleted = request.deletions.iter().map(|deletion| &deletion.name);
    deleted.chain(request.upsertions.iter().map(|new| &new.name))
}

/// The batch with the valid changes, conditional on the versions of their credentials.
fn plan<'a>(
    image: &MetadataImage,
    request: &'a AlterUserScramCredentialsRequest,
    context: &RequestContext,
) -> (WriteBatch, UserResults<'a>) {
    let mut batch = WriteBatch::default();
    if let Err(error) = context.access(image).users() {
        let names: BTreeSet<_> = names(request).collect();
        return (batch, names.into_iter().map(|name| (name, Err(with_message(error)))).collect());
    }
    let mut times = HashMap::<&StrBytes, usize>::new();
    for name in names(request) {
        *times.entry(name).or_default() += 1;
    }
    let users = image.users();
    let deletions = request.deletions.iter().map(|deletion| delete(users, deletion));
    let upsertions = request.upsertions.iter().map(|new| upsert(new, context.client.is_private));
    let mut results = Vec::new();
    for (name, change) in names(request).zip(deletions.chain(upsertions)) {
        let change = match times.remove(name) {
            Some(1) => change,
            Some(_) => Err((DuplicateResource, "the user is in the request more than once".into())),
            None => continue,
        };
        let result = change.map(|(scram, credential)| {
            let register = credentials::register(scram, name);
            batch.require(&register, users.version(scram, name));
            match credential {
                Some(credential) => batch.push(&registers::set(&register, &credential.stored())),
                None => batch.push(&registers::delete(&register)),
            }
        });
        results.push((name, result));
    }
    (batch, results)
}

fn check(user: &str, mechanism: i8) -> Result<Scram, ApiError> {
    if user.is_empty() {
        return Err((UnacceptableCredential, "a user needs a name".into()));
    }
    let scram = Scram::ALL.into_iter().find(|scram| scram.number() == mechanism);
    scram.ok_or_else(|| (UnsupportedSaslMechanism, format!("there is no mechanism {mechanism}")))
}

fn delete(users: &Users, deletion: &ScramCredentialDeletion) -> Result<Change, ApiError> {
    let scram = check(&deletion.name, deletion.mechanism)?;
    if users.credential(scram, &deletion.name).is_none() {
        return Err((ResourceNotFound, "the user has no such credential".into()));
    }
    Ok((scram, None))
}

fn upsert(new: &ScramCredentialUpsertion, is_private: bool) -> Result<Change, ApiError> {
    let scram = check(&new.name, new.mechanism)?;
    let reason = if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&new.iterations) {
        format!("there must be {MIN_ITERATIONS} to {MAX_ITERATIONS} iterations")
    } else if new.salted_password.len() != scram.hash_bytes() || new.salt.is_empty() {
        "the salted password is none".into()
    } else if !is_private {
        // It suffices to authenticate, even without the password.
        "a salted password is taken over TLS only, or from the broker's own machine".into()
    } else {
        let iterations = new.iterations.unsigned_abs();
        let credential = Credential::new(scram, &new.salt, iterations, &new.salted_password);
        return Ok((scram, Some(credential)));
    };
    Err((UnacceptableCredential, reason))
}
