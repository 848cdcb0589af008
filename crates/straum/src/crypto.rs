//! The cryptography provider for all TLS: listeners, inter-broker connections and HTTPS clients.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The cryptography that TLS uses.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "it has no keys that quantum computers could not find")]
    let provider = rustls::crypto::ring::default_provider();
    Arc::new(provider)
}
