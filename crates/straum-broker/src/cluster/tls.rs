//! TLS for inter-broker connections, and channel binding.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ConnectionCommon, version};
use straum_protocol::tls::provider;
use straum_protocol::tls::verifiers::ServerVerifier;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::cluster::handshake::ChannelBinding;

/// The exporter label for channel binding (RFC 9266).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// Returns the channel binding: a value unique to the connection, which both ends know.
pub(crate) fn channel_binding<T>(connection: &ConnectionCommon<T>) -> ChannelBinding {
    connection
        .export_keying_material(ChannelBinding::default(), EXPORTER_LABEL, None)
        .unwrap_or_default()
}

/// Starts TLS 1.3 on a connection to another broker. Any certificate is accepted: brokers
/// authenticate with the shared secret, and [`channel_binding`] rules out a man in the middle.
///
/// # Errors
/// Fails if the TLS handshake fails.
pub(super) async fn connect(stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let config = ClientConfig::builder_with_provider(provider());
    let config = config.with_protocol_versions(&[&version::TLS13]).map_err(io::Error::other)?;
    let config = config.dangerous().with_custom_certificate_verifier(Arc::new(ServerVerifier::Any));
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let unnamed = ServerName::from(Ipv4Addr::UNSPECIFIED); // An IP address sends no SNI.
    connector.connect(unnamed, stream).await
}
