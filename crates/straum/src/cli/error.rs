//! The errors that stop `straum serve`, and their exit codes.

use std::io;
use std::path::PathBuf;

use straum_broker::broker::FatalError;
use straum_broker::cluster::membership::DuplicateAddress;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::net::tls::TlsError;
use straum_engine::files::is_out_of_space;
use straum_engine::{OpenError, Rejection};
use straum_storage::StoreOpenError;
use straum_storage::cluster_storage::UrlError;
use straum_storage::postgres::error::PostgresError;

use super::client_auth::ClientAuthError;
use super::jwks::JwksError;
use super::settings::ListenAddress;
use super::users::UsersFileError;

/// The exit codes that `straum serve --help` documents.
const EXIT_RETRIABLE: u8 = 1;
const EXIT_INVALID_SETTINGS: u8 = 2;
const EXIT_UNUSABLE_STORAGE: u8 = 3;
const EXIT_FATAL: u8 = 4;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The reason why a broker failed to start, or stopped without a signal.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    #[error("cannot start the broker: {0}")]
    System(#[from] io::Error),
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: io::Error },
    #[error("cannot use the cache directory {}: {source}", path.display())]
    CacheDirectory { path: PathBuf, source: io::Error },
    #[error("cannot use {location}: {source}; free some disk space")]
    OutOfSpace { location: String, source: BoxError },
    #[error("cannot reach {url}: {source}")]
    UnreachableStorage { url: String, source: BoxError },
    #[error(
        "PostgreSQL rejects the broker's credentials, and a password in the URL or in PGPASSWORD \
         changes only with a restart; to rotate it without one, use password_file=PATH in the URL"
    )]
    StalePassword,

    #[error("cannot use --store {url}: {source}")]
    StoreUrl { url: String, source: StoreOpenError },
    #[error(transparent)]
    Urls(#[from] UrlError),
    #[error("cannot use --outbox: {0}")]
    Outbox(PostgresError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "--listen {address} uses {protocol}, which requires --tls-certificate and --tls-key. To \
         allow unencrypted and unauthenticated access instead, use --listen PLAINTEXT://{}",
        address.host_and_port()
    )]
    MissingCertificate { address: ListenAddress, protocol: SecurityProtocol },
    #[error(
        "--tls-certificate has no effect because no listener uses TLS: prefix a --listen address \
         with SSL:// or SASL_SSL://, or --monitor with https://"
    )]
    UnusedCertificate,
    #[error("--monitor with https:// requires --tls-certificate and --tls-key")]
    MissingMonitorCertificate,
    #[error(transparent)]
    ClientAuth(#[from] ClientAuthError),
    #[error(
        "a clustered broker cannot advertise the wildcard address {0}: add --advertise HOST:PORT \
         for each --listen"
    )]
    WildcardAdvertised(String),
    #[error(transparent)]
    DuplicateAddress(DuplicateAddress),
    #[error("cannot import the users file {}: {source}", path.display())]
    UsersFile { path: PathBuf, source: UsersFileError },
    #[error("cannot load the OAuth signing keys from {location}: {source}")]
    Jwks { location: String, source: JwksError },

    #[error("cannot use {location}: {source}")]
    UnusableStorage { location: String, source: BoxError },

    #[error(
        "cannot use {location}: {source}. Run `straum storage verify {location}` to see what is \
         affected, then restore a backup or run `straum storage repair`"
    )]
    CorruptStorage { location: String, source: BoxError },
    #[error(
        "cannot use {location}: {}. Run that `straum storage` command again to finish it",
        OpenError::Incomplete
    )]
    IncompleteStorage { location: String },
    #[error("{0}; acknowledged writes are safe, restart the broker to recover")]
    Fatal(FatalError),
}

impl ServeError {
    pub(super) fn listen(address: &impl ToString, source: io::Error) -> Self {
        Self::Listen { address: address.to_string(), source }
    }

    pub(super) fn unusable(location: &impl ToString, source: impl Into<BoxError>) -> Self {
        let location = location.to_string();
        let source = source.into();
        if is_caused_by_full_disk(&source) {
            return Self::OutOfSpace { location, source };
        }
        Self::UnusableStorage { location, source }
    }

    /// Classifies the failure to open the journal at `location`.
    pub(super) fn open(location: &impl ToString, source: OpenError) -> Self {
        let location = location.to_string();
        match source {
            OpenError::Incomplete => Self::IncompleteStorage { location },
            OpenError::Corrupt { .. }
            | OpenError::Missing { .. }
            | OpenError::Forked { .. }
            | OpenError::JournalIdMismatch { .. } => {
                Self::CorruptStorage { location, source: source.into() }
            }
            _ => Self::unusable(&location, source),
        }
    }

    pub(super) fn unreachable(url: &str, source: impl Into<BoxError>) -> Self {
        Self::UnreachableStorage { url: url.to_owned(), source: source.into() }
    }

    /// Returns the exit code that `straum serve --help` documents for this error.
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::System(_)
            | Self::Listen { .. }
            | Self::CacheDirectory { .. }
            | Self::OutOfSpace { .. }
            | Self::StalePassword
            | Self::UnreachableStorage { .. } => EXIT_RETRIABLE,
            Self::StoreUrl { .. }
            | Self::Urls(_)
            | Self::Outbox(_)
            | Self::Tls(_)
            | Self::MissingCertificate { .. }
            | Self::UnusedCertificate
            | Self::MissingMonitorCertificate
            | Self::ClientAuth(_)
            | Self::WildcardAdvertised(_)
            | Self::DuplicateAddress(_)
            | Self::UsersFile { .. }
            | Self::Jwks { .. } => EXIT_INVALID_SETTINGS,
            Self::UnusableStorage { .. }
            | Self::CorruptStorage { .. }
            | Self::IncompleteStorage { .. } => EXIT_UNUSABLE_STORAGE,
            Self::Fatal(_) => EXIT_FATAL,
        }
    }
}

fn is_caused_by_full_disk(error: &BoxError) -> bool {
    if let Some(OpenError::Io { error, .. }) = error.downcast_ref() {
        return is_out_of_space(error.kind());
    }
    match error.downcast_ref() {
        Some(FatalError::Journal(failure)) => is_out_of_space(failure.kind),
        Some(FatalError::Bootstrap(Rejection::NoCapacity(_))) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_on_full_disk_exits_with_retriable_code() {
        let open_error =
            |kind: io::ErrorKind| OpenError::Io { file: "f".into(), error: kind.into() };
        let no_capacity = FatalError::Bootstrap(Rejection::NoCapacity(String::new()));
        let errors = [
            ServeError::unusable(&"d", no_capacity),
            ServeError::unusable(&"d", open_error(io::ErrorKind::StorageFull)),
            ServeError::unusable(&"d", open_error(io::ErrorKind::WouldBlock)),
        ];
        assert_eq!(errors.map(|error| error.exit_code()), [1, 1, 3]);
    }
}
