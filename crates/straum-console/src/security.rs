//! The API for users, ACLs and client quotas.

use serde::Deserialize;
use serde_json::{Value, json};
use straum_client::quotas::QuotaEntity;
use straum_protocol::acl::AclBinding;

use crate::caller::Caller;
use crate::error::Result;

#[derive(Deserialize)]
pub(super) struct UserQuery {
    user: String,
}

#[derive(Deserialize)]
pub(super) struct Credentials {
    pub(super) user: String,
    pub(super) password: String,
}

#[derive(Deserialize)]
pub(super) struct AlterQuota {
    entity: QuotaEntity,
    /// The new value of each limit to change, or `None` to remove it.
    changes: Vec<(String, Option<f64>)>,
}

pub(super) async fn list_users(caller: &Caller) -> Result {
    let users = caller.client.list_users().await?.into_iter().map(|user| {
        let mechanisms: Vec<_> = user.mechanisms.iter().map(|mechanism| mechanism.name()).collect();
        json!({ "name": user.name, "mechanisms": mechanisms })
    });
    Ok(users.collect())
}

pub(super) async fn create_user(caller: &Caller, request: Credentials) -> Result {
    caller.client.create_user(&request.user, request.password.as_bytes()).await?;
    Ok(Value::Null)
}

pub(super) async fn set_password(caller: &Caller, request: Credentials) -> Result {
    let user = caller.client.describe_user(&request.user).await?;
    caller.client.set_password(&user, request.password.as_bytes()).await?;
    Ok(Value::Null)
}

pub(super) async fn delete_user(caller: &Caller, request: UserQuery) -> Result {
    caller.client.delete_user(&caller.client.describe_user(&request.user).await?).await?;
    Ok(Value::Null)
}

pub(super) async fn list_acls(caller: &Caller) -> Result {
    Ok(json!(caller.client.list_acls().await?))
}

pub(super) async fn create_acls(caller: &Caller, bindings: Vec<AclBinding>) -> Result {
    caller.client.create_acls(&bindings).await?;
    Ok(Value::Null)
}

pub(super) async fn delete_acls(caller: &Caller, bindings: Vec<AclBinding>) -> Result {
    caller.client.delete_acls(&bindings).await?;
    Ok(Value::Null)
}

pub(super) async fn list_quotas(caller: &Caller) -> Result {
    Ok(json!(caller.client.list_quotas().await?))
}

pub(super) async fn alter_quota(caller: &Caller, request: AlterQuota) -> Result {
    caller.client.alter_quota(&request.entity, &request.changes).await?;
    Ok(Value::Null)
}
