//! Users with SCRAM credentials (KIP-554).

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest,
};
use straum_protocol::scram::{MIN_ITERATIONS, ScramMechanism, random_salt, salt_password};

use super::error::{ClientError, Result, Subject, check};
use super::{Client, wire_string};

/// A user and the mechanisms for which it has a credential.
#[derive(Clone, Debug)]
pub struct User {
    /// The username, without `User:`.
    pub name: String,
    /// At least one mechanism.
    pub mechanisms: Vec<ScramMechanism>,
}

#[expect(clippy::missing_errors_doc, reason = "`Client` documents them")]
impl Client {
    /// Returns all users, sorted by name.
    pub async fn list_users(&self) -> Result<Vec<User>> {
        let request = DescribeUserScramCredentialsRequest::default().with_users(None);
        let response = self.send(&request).await?;
        check(response.error_code, response.error_message.as_ref(), || Subject::new("users"))?;
        let users = response.results.iter().map(|result| {
            let has_credential = |mechanism: &ScramMechanism| {
                result.credential_infos.iter().any(|info| info.mechanism == mechanism.code())
            };
            let mechanisms = ScramMechanism::ALL.into_iter().filter(has_credential).collect();
            User { name: result.user.to_string(), mechanisms }
        });
        let mut users: Vec<_> = users.collect();
        users.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(users)
    }

    /// Returns a user. Fails with `RESOURCE_NOT_FOUND` if there is none of that name.
    pub async fn describe_user(&self, name: &str) -> Result<User> {
        let user = self.list_users().await?.into_iter().find(|user| user.name == name);
        user.ok_or_else(|| Subject::named("user", name).error(ResponseError::ResourceNotFound))
    }

    /// Creates a user with a credential for each mechanism. Fails with `DUPLICATE_RESOURCE` if the
    /// user exists, as far as the client may see.
    pub async fn create_user(&self, name: &str, password: &[u8]) -> Result<User> {
        match self.describe_user(name).await {
            Ok(_) => {
                return Err(Subject::named("user", name).error(ResponseError::DuplicateResource));
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
        let user = User { name: name.to_owned(), mechanisms: ScramMechanism::ALL.into() };
        self.set_password(&user, password).await.map(|()| user)
    }

    /// Replaces all credentials of a user. The password is salted here, which takes a few
    /// milliseconds, and is not sent.
    pub async fn set_password(&self, user: &User, password: &[u8]) -> Result<()> {
        if password.is_empty() {
            return Err(ClientError::Invalid("the password is empty".into()));
        }
        for &mechanism in &user.mechanisms {
            let salt = random_salt().ok_or(ClientError::Invalid("no random salt".into()))?;
            let salted = salt_password(mechanism, &salt, MIN_ITERATIONS.unsigned_abs(), password);
            let upsertion = ScramCredentialUpsertion::default()
                .with_name(wire_string(&user.name))
                .with_mechanism(mechanism.code())
                .with_iterations(MIN_ITERATIONS)
                .with_salt(salt.into())
                .with_salted_password(salted.to_vec().into());
            let request =
                AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion]);
            self.alter_credential(&user.name, &request).await?;
        }
        Ok(())
    }

    /// Deletes all credentials of a user. ACLs and quotas that name the user remain.
    ///
    /// Each credential is deleted by a request of its own, so the user may get a new credential in
    /// between. This call then fails, provided that it can still list the users to find out.
    pub async fn delete_user(&self, user: &User) -> Result<()> {
        for mechanism in &user.mechanisms {
            let deletion = ScramCredentialDeletion::default()
                .with_name(wire_string(&user.name))
                .with_mechanism(mechanism.code());
            let request =
                AlterUserScramCredentialsRequest::default().with_deletions(vec![deletion]);
            self.alter_credential(&user.name, &request).await?;
        }
        // Not retried, because it fails for a client that has deleted its own user.
        let request = DescribeUserScramCredentialsRequest::default().with_users(None);
        let users = self.send_once(&request).await.map(|response| response.results);
        if users.is_ok_and(|users| users.iter().any(|listed| *listed.user == *user.name)) {
            return Err(ClientError::Invalid(format!(
                "user {} still exists, because its password was set during the deletion. Revoke \
                 its Alter permission on the cluster, and delete it again",
                user.name
            )));
        }
        Ok(())
    }

    /// Sends one change. Kafka rejects a request that names a user twice.
    async fn alter_credential(
        &self,
        user: &str,
        request: &AlterUserScramCredentialsRequest,
    ) -> Result<()> {
        for result in self.send_once(request).await?.results {
            check(result.error_code, result.error_message.as_ref(), || {
                Subject::named("user", user)
            })?;
        }
        Ok(())
    }
}
