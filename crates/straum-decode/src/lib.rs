//! Decodes keys and values in Confluent's wire format to JSON, with schemas from a schema registry.
//! `straum topic consume` and the console use it through [`SchemaRegistry::decode`].
//!
//! ```text
//! | 0x00 | schema id: 4 bytes, big-endian | Protobuf only: message indexes | payload |
//! ```
//!
//! - This file splits off the header, and caches compiled schemas and failed lookups.
//! - `client` fetches a schema and its references from the registry.
//! - `avro` and `protobuf` compile a schema, and convert payloads. `json` writes their output.
//! - [`http`] sets up the HTTP client, which the broker also uses to download OAuth signing keys.
//!
//! This crate never registers or changes a schema, and takes no part in Produce or Fetch. Records
//! and schemas are untrusted input, so memory, recursion and requests to the registry are bounded.

mod avro;
mod client;
pub mod http;
mod json;
mod protobuf;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

pub use client::UrlError;
use client::{Client, Format, Sources};

/// The first byte of data in the wire format.
const MAGIC: u8 = 0;

/// The memory that a decoded record may occupy before it is converted to JSON.
const MAX_DECODED_BYTES: usize = 32 << 20;

/// The total size of the sources of the cached schemas. Compiled, they take 40 times as much.
const MAX_CACHED_BYTES: usize = 2 << 20;

/// How long failed lookups are remembered.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The lookups that may fail per [`RETRY_INTERVAL`]. Binary data can resemble any schema id.
const MAX_FAILED_LOOKUPS: usize = 256;

/// The maximum length of a fully qualified name. The parsers copy the name of a scope into each
/// definition in that scope.
const MAX_NAME_BYTES: usize = 512;

/// The stack of the thread that compiles a schema. The parsers recurse through references, and only
/// the pages that they touch use memory.
const COMPILER_STACK_BYTES: usize = 256 << 20;

/// The maximum length of text from the registry in an error message.
const MAX_REASON_CHARS: usize = 300;

/// Shorter runs of printable characters in binary data are probably not text.
const MIN_READABLE_CHARS: usize = 3;

/// The reason why a key or value could not be decoded. It never contains data from the record
/// other than the schema id, so callers can report each distinct error once.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum DecodeError {
    /// The bytes do not start with a magic byte and a schema id.
    #[error("the data does not start with a schema id")]
    NoSchemaId,
    /// The registry is down, too slow, or rejects our requests.
    #[error("cannot use the schema registry at {url}: {reason}")]
    Unavailable {
        /// The registry's URL, without credentials.
        url: String,
        /// What went wrong.
        reason: String,
    },
    /// The registry has no schema with this id.
    #[error("the schema registry has no schema with id {0}")]
    UnknownSchema(u32),
    /// Lookups are paused because too many of them failed.
    #[error("too many unknown schema ids; lookups in the schema registry pause for a few seconds")]
    TooManyUnknownSchemas,
    /// The schema or one of its references is invalid, missing or too large.
    #[error("cannot use schema {id}: {reason}")]
    InvalidSchema {
        /// The schema id.
        id: u32,
        /// What went wrong.
        reason: String,
    },
    /// The payload was not written with the schema that it names.
    #[error("the data does not match schema {0}")]
    Mismatch(u32),
    /// Decoding the payload would exceed a limit.
    #[error("the data of schema {0} is too large or too deeply nested to decode")]
    TooLarge(u32),
}

impl DecodeError {
    fn invalid_schema(id: u32, reason: impl fmt::Display) -> Self {
        Self::InvalidSchema { id, reason: one_line(reason) }
    }
}

/// Makes text that may come from the registry safe to print in one short line.
fn one_line(text: impl fmt::Display) -> String {
    text.to_string().replace(char::is_control, " ").chars().take(MAX_REASON_CHARS).collect()
}

#[derive(Debug, thiserror::Error)]
#[error("it has a name of more than {MAX_NAME_BYTES} bytes")]
struct NameTooLong;

/// The reason why a payload could not be decoded with a valid schema.
#[derive(Debug)]
enum PayloadError {
    Mismatch,
    TooLarge,
}

/// Splits data in the wire format into its schema id and the rest. Ids are positive `int32`s.
fn split_header(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (id, payload) = bytes.strip_prefix(&[MAGIC])?.split_first_chunk()?;
    let id = u32::try_from(i32::from_be_bytes(*id)).ok()?;
    (id > 0).then_some((id, payload))
}

/// Returns the schema id if `bytes` look like the wire format. Other binary data may do so too.
pub fn schema_id(bytes: &[u8]) -> Option<u32> {
    split_header(bytes).map(|(id, _)| id)
}

/// Returns the runs of at least three printable characters after the header, separated by spaces,
/// like `strings(1)`. This is all that can be shown without the schema.
pub fn readable_text(bytes: &[u8]) -> String {
    let payload = split_header(bytes).map_or(bytes, |(_, payload)| payload);
    let runs = payload.utf8_chunks().flat_map(|chunk| chunk.valid().split(char::is_control));
    let mut text = String::new();
    for run in runs.map(str::trim).filter(|run| run.chars().count() >= MIN_READABLE_CHARS) {
        if !text.is_empty() {
            text.push(' ');
        }
        text.push_str(run);
    }
    text
}

/// A client of a registry with Confluent's REST API. Clones share one cache.
///
/// It is parsed from `http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH]`. `Display` and `Debug` omit
/// the credentials.
#[derive(Clone)]
pub struct SchemaRegistry {
    state: Arc<RegistryState>,
}

struct RegistryState {
    client: Client,
    cache: Mutex<Cache>,
    /// Locked during a lookup, so that concurrent callers share one request or one timeout.
    failures: Mutex<Failures>,
    /// Locked while a record is decoded, which can take three times [`MAX_DECODED_BYTES`].
    decoding: Mutex<()>,
}

impl SchemaRegistry {
    /// Decodes a key or value to one line of JSON, with the fields in the schema's order.
    ///
    /// Blocks while it fetches a schema that is not cached, for three seconds if the registry does
    /// not respond. A failed lookup is not repeated for up to ten seconds.
    ///
    /// # Errors
    /// See [`DecodeError`]. No error affects the decoding of records whose schema is cached.
    pub fn decode(&self, bytes: &[u8]) -> Result<String, DecodeError> {
        self.decode_at(bytes, Instant::now())
    }

    fn decode_at(&self, bytes: &[u8], now: Instant) -> Result<String, DecodeError> {
        let (id, payload) = split_header(bytes).ok_or(DecodeError::NoSchemaId)?;
        let decoder = self.decoder(id, now)?;
        let _turn = lock(&self.state.decoding);
        decoder.decode(payload).map_err(|error| match error {
            PayloadError::Mismatch => DecodeError::Mismatch(id),
            PayloadError::TooLarge => DecodeError::TooLarge(id),
        })
    }

    fn decoder(&self, id: u32, now: Instant) -> Result<Arc<Decoder>, DecodeError> {
        let cached = || lock(&self.state.cache).decoders.get(&id).cloned();
        if let Some(decoder) = cached() {
            return Ok(decoder);
        }
        let mut failures = lock(&self.state.failures);
        // Another caller may have loaded the schema while this caller waited for the lock.
        if let Some(decoder) = cached() {
            return Ok(decoder);
        }
        failures.check(id, now)?;
        self.load(id).inspect_err(|error| failures.record(id, error))
    }

    fn load(&self, id: u32) -> Result<Arc<Decoder>, DecodeError> {
        let sources = self.state.client.fetch(id)?;
        let source_bytes = sources.size_bytes();
        let decoder = Arc::new(Decoder::compile(id, sources)?);
        lock(&self.state.cache).insert(id, Arc::clone(&decoder), source_bytes);
        Ok(decoder)
    }
}

impl FromStr for SchemaRegistry {
    type Err = UrlError;

    fn from_str(url: &str) -> Result<Self, UrlError> {
        let state = RegistryState {
            client: Client::new(url)?,
            cache: Mutex::default(),
            failures: Mutex::default(),
            decoding: Mutex::default(),
        };
        Ok(Self { state: Arc::new(state) })
    }
}

impl fmt::Display for SchemaRegistry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.state.client.url())
    }
}

impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SchemaRegistry").field(&self.state.client.url()).finish()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Compiled schemas by id. An id never changes its meaning, so entries do not expire.
#[derive(Default)]
struct Cache {
    decoders: HashMap<u32, Arc<Decoder>>,
    /// The total size of the sources of `decoders`.
    source_bytes: usize,
}

impl Cache {
    fn insert(&mut self, id: u32, decoder: Arc<Decoder>, source_bytes: usize) {
        if self.source_bytes + source_bytes > MAX_CACHED_BYTES {
            *self = Self::default();
        }
        self.decoders.insert(id, decoder);
        self.source_bytes += source_bytes;
    }
}

/// The lookups that failed recently.
#[derive(Default)]
struct Failures {
    /// When all of these failures are forgotten.
    expires_at: Option<Instant>,
    /// A failure of the registry itself, which applies to every id.
    outage: Option<DecodeError>,
    by_id: HashMap<u32, DecodeError>,
}

impl Failures {
    /// Fails if `id` should not be looked up now.
    fn check(&mut self, id: u32, now: Instant) -> Result<(), DecodeError> {
        if self.expires_at.is_some_and(|expires_at| expires_at <= now) {
            *self = Self::default();
        }
        match self.by_id.get(&id).or(self.outage.as_ref()) {
            Some(error) => Err(error.clone()),
            None if self.by_id.len() >= MAX_FAILED_LOOKUPS => {
                Err(DecodeError::TooManyUnknownSchemas)
            }
            None => Ok(()),
        }
    }

    fn record(&mut self, id: u32, error: &DecodeError) {
        let expires_at = Instant::now() + RETRY_INTERVAL;
        if matches!(error, DecodeError::Unavailable { .. }) {
            self.outage = Some(error.clone());
            self.expires_at = Some(expires_at);
        } else {
            self.by_id.insert(id, error.clone());
            self.expires_at.get_or_insert(expires_at);
        }
    }
}

/// A compiled schema.
enum Decoder {
    Avro(Box<avro::Decoder>),
    Protobuf(protobuf::Decoder),
    /// The payload is JSON already, and is not validated against its schema.
    Json,
}

impl Decoder {
    /// Compiles on another thread, so that no schema can overflow the caller's stack.
    fn compile(id: u32, sources: Sources) -> Result<Self, DecodeError> {
        let compile = move || match sources.format {
            Format::Avro => avro::Decoder::new(&sources)
                .map(|decoder| Self::Avro(Box::new(decoder)))
                .map_err(|error| DecodeError::invalid_schema(id, error)),
            Format::Protobuf => protobuf::Decoder::new(sources)
                .map(Self::Protobuf)
                .map_err(|error| DecodeError::invalid_schema(id, error)),
            Format::Json => Ok(Self::Json),
        };
        let compiler = thread::Builder::new().stack_size(COMPILER_STACK_BYTES).spawn(compile);
        let compiler = compiler.map_err(|error| DecodeError::invalid_schema(id, error))?;
        compiler.join().map_err(|_| DecodeError::invalid_schema(id, "its parser failed"))?
    }

    fn decode(&self, payload: &[u8]) -> Result<String, PayloadError> {
        match self {
            Self::Avro(decoder) => decoder.decode(payload),
            Self::Protobuf(decoder) => decoder.decode(payload),
            Self::Json => json::validate(payload),
        }
    }
}
