//! The keys that check clients' tokens. They are read again and again, since those who sign change them.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::api::server::Server;
use crate::auth::oauth::Oauth;
use crate::broker::handle::run_blocking;
use crate::cli::trust;
use crate::crypto::provider;

/// The time between two looks.
const PERIOD: Duration = Duration::from_secs(30);

/// The time-out of a request for the keys.
const PATIENCE: Duration = Duration::from_secs(10);

/// Reads the keys, and again whenever they change. If an URL does not answer, that is tried later: brokers must be able to start
/// without those who sign.
///
/// # Errors
/// A sentence that says why the keys in a file cannot be used.
pub(super) async fn follow(place: String, server: Arc<Server>) -> Result<(), String> {
    let Some(oauth) = &server.auth.oauth else { return Ok(()) };
    match read(&place, oauth).await {
        Err(reason) if place.contains("://") => warn(&reason),
        Err(reason) => return Err(reason),
        Ok(_) => {}
    }
    let server = Arc::clone(&server);
    tokio::spawn(async move {
        while let Some(oauth) = &server.auth.oauth {
            sleep(PERIOD).await;
            match read(&place, oauth).await {
                Ok(true) => tracing::info!("there are other keys for tokens at {place}"),
                Ok(false) => {}
                Err(reason) => warn(&reason),
            }
        }
    });
    Ok(())
}

fn warn(reason: &str) {
    tracing::warn!("the keys for tokens stay as they were: {reason}");
}

/// Reads the keys from a file or an URL. Returns whether they are others than before.
async fn read(place: &str, oauth: &Oauth) -> Result<bool, String> {
    let from = place.to_owned();
    let read = move || {
        if from.contains("://") {
            fetch(&from)
        } else {
            fs::read(from).map_err(|error| error.to_string())
        }
    };
    let keys = run_blocking(read).await.map_err(|_| "the server ends")?;
    keys.and_then(|keys| oauth.set_keys(&keys)).map_err(|reason| format!("{place}: {reason}"))
}

fn fetch(url: &str) -> Result<Vec<u8>, String> {
    let trusted = trust::certificates(&trust::systems_file())?;
    let trusted: Vec<_> = trusted.iter().map(|it| Certificate::from_der(it).to_owned()).collect();
    let tls = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&trusted));
    let tls = tls.unversioned_rustls_crypto_provider(provider()).build();
    let agent =
        Agent::config_builder().https_only(true).timeout_global(Some(PATIENCE)).tls_config(tls);
    let response = agent.build().new_agent().get(url).call();
    let read = response.and_then(|mut response| response.body_mut().read_to_vec());
    read.map_err(|error| error.to_string())
}
