//! The cryptography provider for all TLS: listeners, inter-broker connections and HTTPS clients.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the crypto provider for TLS.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    Arc::new(provider)
}
