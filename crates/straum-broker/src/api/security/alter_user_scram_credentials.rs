//! `AlterUserScramCredentials`: upserts and deletes SCRAM credentials. The client salts the
//! password. The error messages are Kafka's, because tools and tests match on them.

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
use straum_protocol::scram::{MAX_ITERATIONS, MIN_ITERATIONS, ScramCredential, ScramMechanism};

use crate::api::call::{ApiCall, CloseConnection, RequestContext};
use crate::api::errors::{ApiError, ErrorFields};
use crate::api::write::{
    AdminOperation, MAX_CHANGES_PER_WRITE, MAX_TIMEOUT_MS, check_change_count,
};
use crate::audit::AuditedChange;
use crate::metadata::credentials::encode_credential;
use crate::metadata::credentials::{self, ScramUsers};
use crate::metadata::image::MetadataImage;
use crate::metadata::registers;

/// The maximum size of a request's commands, in bytes. The write batch can be larger: this excludes
/// its conditions, which name each user once per SCRAM mechanism.
const MAX_COMMAND_BYTES: usize = 1 << 20;

/// The change of a user's credential for one mechanism.
struct CredentialChange {
    scram: ScramMechanism,
    /// The new credential, or `None` to delete the credential.
    credential: Option<ScramCredential>,
}

/// The result for each user of a request.
type UserResults<'a> = Vec<(&'a StrBytes, Result<(), ApiError>)>;

pub(crate) async fn handle(
    call: ApiCall,
    request: AlterUserScramCredentialsRequest,
) -> Result<AlterUserScramCredentialsResponse, CloseConnection> {
    let admin = AdminOperation::start(&call, MAX_TIMEOUT_MS).await?;
    let mut audits = start_audits(&call, &request);
    // If the write as a whole fails, the users who have an error of their own keep that error.
    let (_, validated) = plan_changes(&call.server.broker.image(), &request, &call.context);
    let changed = admin.propose(|image| {
        check_change_count(user_names(&request).count())?;
        Ok(plan_changes(image, &request, &call.context))
    });
    let changed = changed.await;
    let outcomes = changed.unwrap_or_else(|error| {
        validated.into_iter().map(|(name, valid)| (name, valid.and(Err(error.clone())))).collect()
    });
    let results = outcomes.into_iter().map(|(name, outcome)| {
        let error = ErrorFields::from(outcome);
        if let Some(audit) = audits.remove(name) {
            audit.finish(error.code);
        }
        let result = AlterUserScramCredentialsResult::default().with_user(name.clone());
        result.with_error_code(error.code).with_error_message(error.message)
    });
    Ok(AlterUserScramCredentialsResponse::default().with_results(results.collect()))
}

/// Starts one audit event per user, which describes the user's first change. One is enough, because
/// `plan_changes` rejects a user with several changes.
fn start_audits<'a>(
    call: &ApiCall,
    request: &'a AlterUserScramCredentialsRequest,
) -> HashMap<&'a StrBytes, AuditedChange> {
    let deletions =
        request.deletions.iter().map(|deletion| (&deletion.name, "delete", deletion.mechanism));
    let upsertions =
        request.upsertions.iter().map(|upsertion| (&upsertion.name, "set", upsertion.mechanism));
    let mut audits = HashMap::new();
    for (name, action, code) in deletions.chain(upsertions).take(MAX_CHANGES_PER_WRITE) {
        let scram = ScramMechanism::ALL.into_iter().find(|scram| scram.code() == code);
        let details =
            format!("{action} {}", scram.map_or("unknown mechanism", ScramMechanism::name));
        audits
            .entry(name)
            .or_insert_with(|| call.context.audit(format_args!("User:{name}"), details));
    }
    audits
}

/// Returns the user names in a request, including duplicates.
fn user_names(request: &AlterUserScramCredentialsRequest) -> impl Iterator<Item = &StrBytes> {
    let deleted = request.deletions.iter().map(|deletion| &deletion.name);
    deleted.chain(request.upsertions.iter().map(|upsertion| &upsertion.name))
}

/// Builds the write batch for the valid changes, conditional on the current credential versions.
fn plan_changes<'a>(
    image: &MetadataImage,
    request: &'a AlterUserScramCredentialsRequest,
    context: &RequestContext,
) -> (WriteBatch, UserResults<'a>) {
    let mut batch = WriteBatch::with_limit(MAX_COMMAND_BYTES);
    if let Err(error) = context.authorizer(image).authorize_user_changes() {
        let names: BTreeSet<_> = user_names(request).collect();
        return (batch, names.into_iter().map(|name| (name, Err(ApiError::from(error)))).collect());
    }

    let users = image.users();
    let deletions = request.deletions.iter().map(|deletion| validate_deletion(users, deletion));
    let upsertions = request
        .upsertions
        .iter()
        .map(|upsertion| validate_upsertion(upsertion, context.client.is_confidential));
    let mut changes = HashMap::<&StrBytes, Result<CredentialChange, ApiError>>::new();
    for (name, change) in user_names(request).zip(deletions.chain(upsertions)) {
        // As in Kafka, a user's first error is reported, even if the user appears again.
        let twice = "A user credential cannot be altered twice in the same request";
        let change = match changes.remove(name) {
            Some(earlier) => earlier.and(Err(ApiError::new(DuplicateResource, twice))),
            None => change,
        };
        changes.insert(name, change);
    }

    // Removing each entry yields every user once, in the order of the request.
    let mut results = Vec::new();
    for (name, change) in user_names(request).filter_map(|name| changes.remove_entry(name)) {
        let result = change.map(|CredentialChange { scram, credential }| {
            let register = credentials::register_name(scram, name);
            // A user's credentials share one id, which tells it from a deleted user of the same
            // name. A new credential copies the id from any of them, so none may change meanwhile.
            for scram in ScramMechanism::ALL {
                let register = credentials::register_name(scram, name);
                batch.require_version(&register, users.credential_version(scram, name));
            }
            match credential {
                Some(mut credential) => {
                    credential.user_id = users.user_id(name).unwrap_or_else(|| fastrand::u64(1..));
                    batch
                        .push(&registers::set_register(&register, &encode_credential(&credential)));
                }
                None => batch.extend([
                    registers::delete_register(&register),
                    // Raises the version that `require_no_revocation` checks.
                    registers::set_register(registers::REVOCATIONS, b""),
                ]),
            }
        });
        results.push((name, result));
    }
    (batch, results)
}

fn validate_user_and_mechanism(user: &str, mechanism: i8) -> Result<ScramMechanism, ApiError> {
    if user.is_empty() {
        return Err(ApiError::new(UnacceptableCredential, "Username must not be empty"));
    }
    let scram = ScramMechanism::ALL.into_iter().find(|scram| scram.code() == mechanism);
    scram.ok_or_else(|| ApiError::new(UnsupportedSaslMechanism, "Unknown SCRAM mechanism"))
}

fn validate_deletion(
    users: &ScramUsers,
    deletion: &ScramCredentialDeletion,
) -> Result<CredentialChange, ApiError> {
    let scram = validate_user_and_mechanism(&deletion.name, deletion.mechanism)?;
    if users.credential(scram, &deletion.name).is_none() {
        return Err(ApiError::new(
            ResourceNotFound,
            "Attempt to delete a user credential that does not exist",
        ));
    }
    Ok(CredentialChange { scram, credential: None })
}

fn validate_upsertion(
    upsertion: &ScramCredentialUpsertion,
    is_confidential: bool,
) -> Result<CredentialChange, ApiError> {
    let scram = validate_user_and_mechanism(&upsertion.name, upsertion.mechanism)?;
    let reason = if upsertion.iterations < MIN_ITERATIONS {
        "Too few iterations"
    } else if upsertion.iterations > MAX_ITERATIONS {
        "Too many iterations"
    } else if upsertion.salted_password.is_empty() || upsertion.salt.is_empty() {
        "The salt and the salted password must not be empty"
    } else if !is_confidential {
        // The salted password alone is enough to authenticate, so it must not be sent in the clear.
        "SCRAM credentials can only be set over TLS or from localhost"
    } else {
        let iterations = upsertion.iterations.unsigned_abs();
        let credential =
            ScramCredential::new(scram, &upsertion.salt, iterations, &upsertion.salted_password);
        return Ok(CredentialChange { scram, credential: Some(credential) });
    };
    Err(ApiError::new(UnacceptableCredential, reason))
}
