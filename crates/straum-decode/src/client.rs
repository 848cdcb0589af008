//! Fetches a schema and everything that it references from the registry's REST API.

use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use reqwest::StatusCode;
use reqwest::header::AUTHORIZATION;
use reqwest::redirect::Policy;
use rustls::RootCertStore;
use serde::Deserialize;
use tokio::runtime::{self, Runtime};
use url::Url;

use super::http::{HttpError, client_builder, read_body, system_roots};
use super::{DecodeError, one_line};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// No further reference is requested once a lookup has taken this long.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a schema together with its references.
const MAX_SCHEMA_BYTES: usize = 1 << 20;

/// The maximum number of direct and indirect references of a schema.
const MAX_REFERENCES: usize = 100;

/// An allowance for the memory that a cache entry takes, however small its schema is.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 1024;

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
    /// Each schema comes after the schemas that it references.
    pub(super) references: Vec<NamedSchema>,
}

/// The text of a referenced schema, and the name by which other schemas refer to it.
pub(super) struct NamedSchema {
    pub(super) name: String,
    pub(super) text: String,
}

impl Sources {
    /// The size in bytes, including an allowance for the overhead of a cache entry.
    pub(super) fn size_bytes(&self) -> usize {
        let references = self.references.iter().map(|reference| reference.text.len());
        CACHE_ENTRY_OVERHEAD_BYTES + self.schema.len() + references.sum::<usize>()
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
    roots: Arc<RootCertStore>,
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
        let roots = match url.scheme() {
            "http" => Arc::new(RootCertStore::empty()),
            "https" => system_roots().map_err(|error| UrlError::Truststore(error.to_string()))?,
            _ => return Err(UrlError::Invalid),
        };
        Ok(Self {
            roots,
            url: url.origin().ascii_serialization() + url.path().trim_end_matches('/'),
            authorization: basic_authorization(&url),
        })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Blocks until the lookup is complete. The lookup has a thread and a runtime of its own,
    /// because the caller may or may not be inside a runtime, and runtimes cannot be nested.
    pub(super) fn fetch(&self, id: u32) -> Result<Sources, DecodeError> {
        let run = || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| self.unavailable(error))?;
            let sources = self.fetch_on(&runtime, id);
            runtime.shutdown_background(); // A DNS query may outlast its request's timeout.
            sources
        };
        thread::scope(|scope| {
            let lookup = thread::Builder::new().spawn_scoped(scope, run);
            let lookup = lookup.map_err(|error| self.unavailable(error))?;
            lookup.join().map_err(|_| self.unavailable("the lookup failed"))?
        })
    }

    fn fetch_on(&self, runtime: &Runtime, id: u32) -> Result<Sources, DecodeError> {
        let http = client_builder(Arc::clone(&self.roots), REQUEST_TIMEOUT)
            .and_then(|builder| Ok(builder.redirect(Policy::none()).build()?))
            .map_err(|error| self.unavailable(error))?;
        let mut lookup = Lookup {
            client: self,
            runtime,
            http,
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
    runtime: &'a Runtime,
    http: reqwest::Client,
    id: u32,
    deadline: Instant,
    remaining_bytes: usize,
    seen: HashSet<String>,
    references: Vec<NamedSchema>,
}

impl Lookup<'_> {
    /// Fetches these references and, depth first, their own references.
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
            self.references.push(NamedSchema { name, text: response.schema });
        }
        Ok(())
    }

    /// Returns `None` if the registry does not have the schema.
    fn get(&mut self, path: &str) -> Result<Option<SchemaResponse>, DecodeError> {
        let client = self.client;
        let sent = self.runtime.block_on(self.send(path));
        let (status, body) = sent.map_err(|error| self.failed(error))?;
        match status {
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

    async fn send(&self, path: &str) -> Result<(StatusCode, Vec<u8>), HttpError> {
        let mut request = self.http.get(format!("{}/{path}", self.client.url));
        if let Some(authorization) = &self.client.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let response = request.send().await?;
        Ok((response.status(), read_body(response, self.remaining_bytes).await?))
    }

    fn failed(&self, error: HttpError) -> DecodeError {
        match error {
            HttpError::TooLarge(_) => self.invalid("it is larger than 1 MiB"),
            HttpError::TimedOut => self.client.unavailable("the request timed out"),
            HttpError::Io(reason) => self.client.unavailable(reason),
            error => self.client.unavailable(error),
        }
    }

    fn invalid(&self, reason: impl Display) -> DecodeError {
        DecodeError::invalid_schema(self.id, reason)
    }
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
