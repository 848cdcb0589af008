//! Loads the JSON Web Key Set (JWKS) that verifies OAUTHBEARER tokens, and reloads it periodically
//! because identity providers rotate their keys.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use reqwest::ClientBuilder;
use reqwest::redirect::Policy;
use straum_broker::api::server::ServerState;
use straum_broker::auth::oauth::{KeySetError, OauthValidator};
use straum_broker::broker::handle::run_blocking;
use straum_decode::http::{HttpError, client_builder, read_body, system_roots};
use straum_protocol::tls::truststore::TruststoreError;
use tokio::time::sleep;
use tracing::{info, warn};

const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_REDIRECTS: usize = 10;

const MAX_KEY_SET_BYTES: usize = 10 << 20;

/// The reason why a key set could not be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum JwksError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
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
    let keys = if is_url(location) {
        let roots = run_blocking(system_roots).await.map_err(|_| JwksError::ShuttingDown)??;
        download(client_builder(roots, REQUEST_TIMEOUT)?, location).await?
    } else {
        let path = location.to_owned();
        run_blocking(move || fs::read(path)).await.map_err(|_| JwksError::ShuttingDown)??
    };
    Ok(oauth.set_keys(&keys)?)
}

async fn download(client: ClientBuilder, url: &str) -> Result<Vec<u8>, HttpError> {
    let client = client.https_only(true).redirect(Policy::limited(MAX_REDIRECTS)).build()?;
    let response = client.get(url).send().await?.error_for_status()?;
    read_body(response, MAX_KEY_SET_BYTES).await
}
