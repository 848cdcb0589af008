//! SASL authentication, SCRAM users, ACLs and quotas.

use bytes::Bytes;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, CreateAclsRequest, DeleteAclsRequest, MetadataRequest,
    SaslAuthenticateResponse, SaslHandshakeResponse,
};
use straum_protocol::acl::{Operation, Permission};

use crate::common::{
    AclResource, Client, QuotaEntity, QuotaRates, acl, alter_quotas_request, any_acl,
    sasl_authenticate_request, sasl_handshake_request,
};

/// The result of authenticating with a token.
pub(crate) struct TokenAuthentication {
    pub(crate) error_code: i16,
    pub(crate) session_lifetime_ms: i64,
}

impl Client {
    /// Returns whether the broker responds to `Metadata`, which requires authentication.
    pub(crate) async fn can_send_requests(&mut self) -> bool {
        self.try_call(&MetadataRequest::default(), 9).await.is_some()
    }

    /// Chooses a SASL mechanism.
    pub(crate) async fn sasl_handshake(&mut self, mechanism: &str) -> SaslHandshakeResponse {
        self.request(&sasl_handshake_request(mechanism), 1).await
    }

    /// Sends one message of the SASL exchange.
    pub(crate) async fn sasl_authenticate(
        &mut self,
        message: impl Into<Bytes>,
    ) -> SaslAuthenticateResponse {
        self.request(&sasl_authenticate_request(message), 1).await
    }

    /// Runs the `OAUTHBEARER` exchange.
    pub(crate) async fn authenticate_with_token(&mut self, jwt: &str) -> TokenAuthentication {
        let error_code = self.sasl_handshake("OAUTHBEARER").await.error_code;
        if error_code != 0 {
            return TokenAuthentication { error_code, session_lifetime_ms: 0 };
        }
        let message = format!("n,,\x01auth=Bearer {jwt}\x01host=here\x01\x01");
        let mut response = self.at_version(2).sasl_authenticate(message).await;
        if !response.auth_bytes.is_empty() {
            // The broker sends the error code after the client has acknowledged the rejection.
            assert_eq!(&response.auth_bytes[..], br#"{"status":"invalid_token"}"#);
            response = self.at_version(2).sasl_authenticate("\x01").await;
        }
        let SaslAuthenticateResponse { error_code, session_lifetime_ms, .. } = response;
        TokenAuthentication { error_code, session_lifetime_ms }
    }

    /// Sends `AlterUserScramCredentials`. Returns the error code of each user.
    pub(crate) async fn alter_credentials(
        &mut self,
        request: &AlterUserScramCredentialsRequest,
    ) -> Vec<i16> {
        let results = self.request(request, 0).await.results;
        results.iter().map(|result| result.error_code).collect()
    }

    /// Creates ACLs.
    pub(crate) async fn create_acls(&mut self, acls: Vec<AclCreation>) {
        let created = self.request(&CreateAclsRequest::default().with_creations(acls), 3).await;
        assert!(created.results.iter().all(|result| result.error_code == 0), "{created:?}");
    }

    /// Creates an ACL that allows an operation from all hosts.
    pub(crate) async fn allow(
        &mut self,
        principal: &str,
        operation: Operation,
        resource: AclResource<'_>,
    ) {
        self.create_acls(vec![acl(Permission::Allow, principal, operation, resource)]).await;
    }

    /// Deletes all ACLs for an operation and returns their count.
    pub(crate) async fn delete_acls(&mut self, operation: Operation) -> usize {
        let filter = any_acl().with_operation(operation as i8);
        let request = DeleteAclsRequest::default().with_filters(vec![filter]);
        self.request(&request, 3).await.filter_results[0].matching_acls.len()
    }

    /// Sets or removes the quotas of one entity. Returns the error code.
    pub(crate) async fn alter_quotas(
        &mut self,
        entity: QuotaEntity<'_>,
        rates: QuotaRates<'_>,
    ) -> i16 {
        self.request(&alter_quotas_request(entity, rates), 1).await.entries[0].error_code
    }
}
