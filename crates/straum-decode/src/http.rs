//! What the downloads of schemas and of OAuth signing keys have in common: trust, proxies, limits,
//! and errors that never contain the URL, which may have a secret.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, iter};

use reqwest::{ClientBuilder, Proxy, Response};
use rustls::{ClientConfig, RootCertStore};
use straum_protocol::tls::provider;
use straum_protocol::tls::truststore::{self, TruststoreError};

/// The first of these that is valid names the proxy, for both HTTP and HTTPS.
const PROXY_VARIABLES: [&str; 6] =
    ["ALL_PROXY", "all_proxy", "HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"];

/// The reason why a download failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The response has this error status.
    #[error("http status: {0}")]
    Status(u16),
    /// The response was not complete in time.
    #[error("timeout: global")]
    TimedOut,
    /// The body exceeds this many bytes.
    #[error("the response body is larger than request limit: {0}")]
    TooLarge(usize),
    /// The connection or its TLS handshake failed.
    #[error("io: {0}")]
    Io(String),
    /// Any other failure.
    #[error("{0}")]
    Other(String),
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        if let Some(status) = error.status() {
            return Self::Status(status.as_u16());
        }
        if error.is_timeout() {
            return Self::TimedOut;
        }
        // The outer errors say only which step failed.
        let error = error.without_url();
        match iter::successors(error.source(), |&cause| cause.source()).last() {
            Some(cause) if cause.is::<io::Error>() => Self::Io(cause.to_string()),
            Some(cause) => Self::Other(cause.to_string()),
            None => Self::Other(error.to_string()),
        }
    }
}

/// Reads the CAs of the system's bundle. This blocks.
///
/// # Errors
/// Fails if the bundle cannot be read, or has no certificate.
pub fn system_roots() -> Result<Arc<RootCertStore>, TruststoreError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(truststore::read_certificates(&truststore::system_bundle())?);
    Ok(Arc::new(roots))
}

/// Starts a client that trusts only `roots`. `timeout` covers a whole request, with its body.
///
/// # Errors
/// Fails if the cryptography provider supports no version of TLS.
pub fn client_builder(
    roots: Arc<RootCertStore>,
    timeout: Duration,
) -> Result<ClientBuilder, HttpError> {
    let tls = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| HttpError::Other(error.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = ClientBuilder::new()
        .tls_backend_preconfigured(tls)
        .timeout(timeout)
        .referer(false)
        .user_agent(concat!("straum/", env!("CARGO_PKG_VERSION"))); // Some firewalls require one.
    Ok(match proxy_from_environment() {
        Some(proxy) => builder.proxy(proxy),
        None => builder.no_proxy(),
    })
}

/// A SOCKS proxy is not supported, and is bypassed.
fn proxy_from_environment() -> Option<Proxy> {
    let mut urls = PROXY_VARIABLES.into_iter().filter_map(|name| env::var(name).ok());
    let url = urls.find(|url| Proxy::all(url).is_ok())?;
    if url.starts_with("socks") && url.contains("://") {
        return None;
    }
    let exclusions = env::var("NO_PROXY").or_else(|_| env::var("no_proxy")).unwrap_or_default();
    Some(proxy_except(url, exclusions))
}

/// Returns a proxy for every host that no entry in the comma-separated `exclusions` matches.
/// `reqwest::NoProxy` would not do: it ignores entries such as `*.corp.example` and `10.*`.
fn proxy_except(url: String, mut exclusions: String) -> Proxy {
    exclusions.make_ascii_lowercase();
    Proxy::custom(move |target| {
        let host = target.host_str()?;
        let is_excluded = exclusions.split(',').any(|entry| matches_host(entry.trim(), host));
        (!is_excluded).then(|| url.clone())
    })
}

/// Returns whether an entry of `NO_PROXY` matches a host. An entry is a suffix (`*.corp.example`,
/// `.corp.example` or `*`), a prefix (`10.*` or `10.`), or else the whole host.
fn matches_host(entry: &str, host: &str) -> bool {
    if entry.starts_with(['*', '.']) {
        host.ends_with(entry.trim_start_matches('*'))
    } else if entry.ends_with(['*', '.']) {
        host.starts_with(entry.trim_end_matches('*'))
    } else {
        host == entry
    }
}

/// Reads the body of a response.
///
/// # Errors
/// Fails if it exceeds `max_bytes`, or does not arrive completely and in time.
pub async fn read_body(mut response: Response, max_bytes: usize) -> Result<Vec<u8>, HttpError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > max_bytes {
            return Err(HttpError::TooLarge(max_bytes));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Starts a server that answers one request with `name`, and returns its port.
    fn answer_once(name: &'static str) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{name}").unwrap();
        });
        port
    }

    async fn who_answers(host: &str, exclusions: &str) -> String {
        let proxy_url = format!("http://127.0.0.1:{}", answer_once("proxy"));
        let url = format!("http://{host}:{}", answer_once("target"));
        let roots = Arc::new(RootCertStore::empty());
        let builder = client_builder(roots, Duration::from_mins(1)).unwrap().no_proxy();
        let client = builder.proxy(proxy_except(proxy_url, exclusions.into())).build().unwrap();
        client.get(url).send().await.unwrap().text().await.unwrap()
    }

    #[tokio::test]
    async fn excluded_hosts_bypass_the_proxy() {
        for exclusions in ["*", "127.0.0.1", "other, 127.*", "127.", ".0.1", "*.0.1"] {
            assert_eq!(who_answers("127.0.0.1", exclusions).await, "target", "{exclusions}");
        }
        assert_eq!(who_answers("localhost", "LocalHost").await, "target");
        for exclusions in ["", "10.*", "12.", "127", "*.example"] {
            assert_eq!(who_answers("127.0.0.1", exclusions).await, "proxy", "{exclusions}");
        }
    }
}
