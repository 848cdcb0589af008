//! The user behind an API call, and that user's view of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use straum_broker::api::cluster::delegation::{Report, ReportQuery};
use straum_broker::api::server::ServerState;
use straum_broker::limits::rate_meters::RateLimit;
use straum_broker::metadata::acls::Resource;
use straum_broker::metadata::client_quotas::QuotaKind;
use straum_client::Client;
use straum_client::cluster::BrokerInfo;
use straum_client::connection::Endpoint;
use straum_client::error::Result;
use straum_protocol::acl::Operation;

use crate::connector::{CLIENT_ID, UserConnector};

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

    /// Charges a message to the user's `producer_byte_rate`, or returns the time until that is
    /// possible. A leader enforces the quota by muting the connection, which here ends with the call.
    pub(super) fn charge_produce(&self, bytes: usize) -> std::result::Result<(), Duration> {
        let server = self.server();
        let principal = &*self.connector.identity.principal;
        let image = server.broker.image();
        let user = principal.strip_prefix("User:").unwrap_or(principal);
        let quota = image.client_quotas().resolve(QuotaKind::ProducerByteRate, user, CLIENT_ID);
        let Some(quota) = quota else { return Ok(()) };
        let meters = &server.limits.rate_meters;
        let key = meters.key((CLIENT_ID, quota.user));
        let limit = RateLimit { key, rate: quota.rate, burst: Duration::from_secs(1) };
        meters.try_charge(limit, bytes as u64)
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
