//! Loads the JSON Web Key Set (JWKS) that verifies OAUTHBEARER tokens, and reloads it periodically
//! because identity providers rotate their keys.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use straum_broker::api::server::ServerState;
use straum_broker::auth::oauth::{KeySetError, OauthValidator};
use straum_broker::broker::handle::run_blocking;
use straum_protocol::tls::provider;
use straum_protocol::tls::truststore::{self, TruststoreError};
use tokio::time::sleep;
use tracing::{info, warn};
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a key set could not be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum JwksError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] ureq::Error),
    #[error(transparent)]
    Truststore(#[from] TruststoreError),
    #[error(transparent)]
    Invalid(#[from] KeySetError),
    #[error("the broker is shutting down")]
    ShuttingDown,
}

/// Loads the keys from a file or URL, and spawns a task that reloads them. The URL is not logged,
/// because it may contain a secret.
///
/// # Errors
/// Only if the keys are in a file. A URL is retried instead, so that a broker can start while the
/// identity provider is down.
pub(super) async fn load_and_watch(
    location: String,
    server: Arc<ServerState>,
) -> Result<(), JwksError> {
    let Some(oauth) = &server.auth.oauth else { return Ok(()) };
    match load(&location, oauth).await {
        Ok(_) => {}
        Err(error) if is_url(&location) => {
            warn!(%error, "cannot load the OAuth signing keys; will retry");
        }
        Err(error) => return Err(error),
    }
    tokio::spawn(async move {
        while let Some(oauth) = &server.auth.oauth {
            sleep(RELOAD_INTERVAL).await;
            match load(&location, oauth).await {
                Ok(true) => info!("reloaded the OAuth signing keys"),
                Ok(false) => {}
                Err(error) => warn!(
                    %error,
                    "cannot reload the OAuth signing keys; keeping the previous keys"
                ),
            }
        }
    });
    Ok(())
}

fn is_url(location: &str) -> bool {
    location.contains("://")
}

/// Installs the keys at `location`, and returns whether they changed.
async fn load(location: &str, oauth: &OauthValidator) -> Result<bool, JwksError> {
    let location = location.to_owned();
    let read =
        move || if is_url(&location) { download(&location) } else { Ok(fs::read(location)?) };
    let keys = run_blocking(read).await.map_err(|_| JwksError::ShuttingDown)??;
    Ok(oauth.set_keys(&keys)?)
}

fn download(url: &str) -> Result<Vec<u8>, JwksError> {
    let roots = truststore::read_certificates(&truststore::system_bundle())?;
    let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&roots))
        .unversioned_rustls_crypto_provider(provider())
        .build();
    let config = Agent::config_builder()
        .https_only(true)
        .timeout_global(Some(REQUEST_TIMEOUT))
        .tls_config(tls)
        .build();
    Ok(config.new_agent().get(url).call()?.body_mut().read_to_vec()?)
}
