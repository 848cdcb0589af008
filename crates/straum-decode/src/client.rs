//! Fetches a schema and everything that it references from the registry's REST API.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use straum_protocol::tls::{provider, truststore};
use ureq::Agent;
use ureq::http::StatusCode;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use url::Url;

use super::{DecodeError, one_line};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// No further reference is requested once a lookup has taken this long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The size of a schema together with its references.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

/// The direct and indirect references of a schema.
const MAX_REFERENCES: usize = 100;

/// The characters that are escaped in a path segment: all but RFC 3986's unreserved ones.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The reason why a registry's URL cannot be used. It never contains the URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text is not an HTTP or HTTPS URL.
    #[error("expected a URL such as http://localhost:8081 or https://USER:PASSWORD@HOST")]
    Invalid,
    /// The certificates that verify an HTTPS server could not be read.
    #[error("{0}; set SSL_CERT_FILE to the CA certificates of the schema registry")]
    Truststore(String),
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Format {
    Avro,
    Protobuf,
    Json,
}

/// The text of a schema and of its references.
pub(super) struct Sources {
    pub(super) format: Format,
    pub(super) schema: String,
    /// Names and texts. Each comes after those that it references.
    pub(super) references: Vec<(String, String)>,
}

impl Sources {
    /// The size in bytes, including an allowance for the overhead of a cache entry.
    pub(super) fn size(&self) -> usize {
        let references = self.references.iter().map(|(_, text)| text.len());
        1024 + self.schema.len() + references.sum::<usize>()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaResponse {
    schema: String,
    /// Absent for Avro.
    schema_type: Option<Format>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

pub(super) struct Client {
    agent: Agent,
    /// Has neither credentials nor a trailing slash.
    url: String,
    authorization: Option<String>,
}

impl Client {
    pub(super) fn new(url: &str) -> Result<Self, UrlError> {
        let url = Url::parse(url).map_err(|_| UrlError::Invalid)?;
        // An unescaped `/`, `?` or `#` in a password would turn the credentials into the host.
        if url.path().contains('@') || url.query().is_some() || url.fragment().is_some() {
            return Err(UrlError::Invalid);
        }
        let config = Agent::config_builder().timeout_global(Some(REQUEST_TIMEOUT));
        let config = match url.scheme() {
            "http" => config.max_redirects(0),
            "https" => config.max_redirects(0).tls_config(tls_config()?),
            _ => return Err(UrlError::Invalid),
        };
        Ok(Self {
            agent: config.http_status_as_error(false).build().new_agent(),
            url: url.origin().ascii_serialization() + url.path().trim_end_matches('/'),
            authorization: basic_authorization(&url),
        })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    pub(super) fn fetch(&self, id: u32) -> Result<Sources, DecodeError> {
        let mut lookup = Lookup {
            client: self,
            id,
            deadline: Instant::now() + LOOKUP_TIMEOUT,
            remaining_bytes: MAX_SCHEMA_BYTES,
            seen: HashSet::new(),
            references: Vec::new(),
        };
        let root = lookup.get(&format!("schemas/ids/{id}"))?;
        let root = root.ok_or(DecodeError::UnknownSchema(id))?;
        let format = root.schema_type.unwrap_or(Format::Avro);
        if format != Format::Json {
            lookup.follow(root.references.unwrap_or_default())?;
        }
        Ok(Sources { format, schema: root.schema, references: lookup.references })
    }

    fn unavailable(&self, reason: impl Display) -> DecodeError {
        DecodeError::Unavailable { url: self.url.clone(), reason: one_line(reason) }
    }
}

/// The requests for one schema id, and the limits that they share.
struct Lookup<'a> {
    client: &'a Client,
    id: u32,
    deadline: Instant,
    remaining_bytes: usize,
    seen: HashSet<String>,
    references: Vec<(String, String)>,
}

impl Lookup<'_> {
    fn follow(&mut self, references: Vec<Reference>) -> Result<(), DecodeError> {
        for Reference { name, subject, version } in references {
            if !self.seen.insert(name.clone()) {
                continue;
            }
            if self.seen.len() > MAX_REFERENCES {
                return Err(self.invalid(format!("it has more than {MAX_REFERENCES} references")));
            }
            if Instant::now() > self.deadline {
                return Err(self.client.unavailable("it responds too slowly"));
            }
            // Old records may need a version that has since been soft-deleted.
            let escaped = utf8_percent_encode(&subject, ESCAPED);
            let path = format!("subjects/{escaped}/versions/{version}?deleted=true");
            let Some(response) = self.get(&path)? else {
                return Err(self.invalid(format!("version {version} of {subject} is missing")));
            };
            self.follow(response.references.unwrap_or_default())?;
            self.references.push((name, response.schema));
        }
        Ok(())
    }

    /// Returns `None` if the registry does not have the schema.
    fn get(&mut self, path: &str) -> Result<Option<SchemaResponse>, DecodeError> {
        let client = self.client;
        let mut request = client.agent.get(format!("{}/{path}", client.url));
        if let Some(authorization) = &client.authorization {
            request = request.header("Authorization", authorization);
        }
        let mut response = request.call().map_err(|error| self.failed(error))?;
        let body = response.body_mut().with_config().limit(self.remaining_bytes as u64);
        let body = body.read_to_vec().map_err(|error| self.failed(error))?;
        match response.status() {
            StatusCode::OK => {
                self.remaining_bytes = self.remaining_bytes.saturating_sub(body.len());
            }
            StatusCode::NOT_FOUND => return Ok(None),
            // Permissions are per subject, so other schemas may still be readable.
            StatusCode::FORBIDDEN => return Err(self.invalid("the registry denies access to it")),
            StatusCode::UNAUTHORIZED => {
                return Err(client.unavailable("the user name or password is wrong or missing"));
            }
            StatusCode::INTERNAL_SERVER_ERROR => {
                return Err(self.invalid("the registry fails to return it"));
            }
            status => return Err(client.unavailable(format!("HTTP status {status}"))),
        }
        match serde_json::from_slice(&body) {
            Ok(schema) => Ok(Some(schema)),
            Err(error) if error.is_data() => Err(self.invalid(error)),
            Err(_) => Err(client.unavailable("its response is not JSON")),
        }
    }

    fn failed(&self, error: ureq::Error) -> DecodeError {
        match error {
            ureq::Error::BodyExceedsLimit(_) => self.invalid("it is larger than 1 MiB"),
            ureq::Error::Timeout(_) => self.client.unavailable("the request timed out"),
            ureq::Error::Io(error) => self.client.unavailable(error),
            error => self.client.unavailable(error),
        }
    }

    fn invalid(&self, reason: impl Display) -> DecodeError {
        DecodeError::invalid_schema(self.id, reason)
    }
}

fn tls_config() -> Result<TlsConfig, UrlError> {
    let roots = truststore::read_certificates(&truststore::system_bundle())
        .map_err(|error| UrlError::Truststore(error.to_string()))?;
    let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    Ok(TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&roots))
        .unversioned_rustls_crypto_provider(provider())
        .build())
}

/// Returns the `Authorization` header for the credentials in a URL (RFC 7617).
fn basic_authorization(url: &Url) -> Option<String> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let credentials = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let credentials: Vec<u8> = percent_decode_str(&credentials).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(credentials)))
}
