//! The user behind an API call, and that user's view of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::api::delegation::{Report, ReportQuery};
use crate::api::server::ServerState;
use crate::client::Client;
use crate::client::cluster::BrokerInfo;
use crate::client::connection::Endpoint;
use crate::client::error::Result;
use crate::console::connector::UserConnector;
use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;

/// The user who makes an API call.
pub(super) struct Caller {
    pub(super) client: Client,
    pub(super) connector: UserConnector,
}

impl Caller {
    /// Creates a caller whose operations may each take up to `timeout`.
    pub(super) fn new(connector: UserConnector, timeout: Duration) -> Self {
        let node = &connector.identity.broker;
        let bootstrap = Endpoint::broker(connector.own_id, &node.host, node.port).address;
        Self { client: Client::new(connector.clone(), &[bootstrap], timeout), connector }
    }

    pub(super) fn server(&self) -> &Arc<ServerState> {
        &self.connector.server
    }

    /// Returns whether ACLs allow an operation. Pages ask first, so that polling for what a user may
    /// not see does not fill the audit log. The broker that gets a request still authorizes it.
    pub(super) fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let identity = self.connector.identity.identity();
        self.server().broker.image().acls().is_authorized(identity, operation, resource)
    }

    /// Returns each live broker with its report.
    pub(super) async fn reports(
        &self,
        query: &ReportQuery,
    ) -> Result<Vec<(BrokerInfo, Result<Report>)>> {
        let brokers = self.client.describe_cluster().await?.brokers;
        let reports = brokers.into_iter().map(|broker| async move {
            let report = self.connector.report(&broker.endpoint(), query).await;
            (broker, report)
        });
        Ok(join_all(reports.collect::<Vec<_>>()).await)
    }
}
