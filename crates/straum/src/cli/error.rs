//! The errors that stop `straum serve`, and their exit codes.

use std::io;
use std::path::PathBuf;

use super::jwks::JwksError;
use super::settings::ListenAddress;
use super::users::UsersFileError;
use crate::broker::FatalError;
use crate::cluster::membership::DuplicateAddress;
use crate::metadata::security_protocol::SecurityProtocol;
use crate::net::tls::TlsError;
use crate::storage::StoreOpenError;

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
    #[error("cannot reach {url}: {source}")]
    UnreachableStorage { url: String, source: BoxError },

    #[error("cannot use --store {url}: {source}")]
    StoreUrl { url: String, source: StoreOpenError },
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
         with SSL:// or SASL_SSL://"
    )]
    UnusedCertificate,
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

    #[error("{0}; acknowledged writes are safe, restart the broker to recover")]
    Fatal(FatalError),
}

impl ServeError {
    pub(super) fn listen(address: &impl ToString, source: io::Error) -> Self {
        Self::Listen { address: address.to_string(), source }
    }

    pub(super) fn unusable(location: &impl ToString, source: impl Into<BoxError>) -> Self {
        Self::UnusableStorage { location: location.to_string(), source: source.into() }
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
            | Self::UnreachableStorage { .. } => 1,
            Self::StoreUrl { .. }
            | Self::Tls(_)
            | Self::MissingCertificate { .. }
            | Self::UnusedCertificate
            | Self::WildcardAdvertised(_)
            | Self::DuplicateAddress(_)
            | Self::UsersFile { .. }
            | Self::Jwks { .. } => 2,
            Self::UnusableStorage { .. } => 3,
            Self::Fatal(_) => 4,
        }
    }
}
