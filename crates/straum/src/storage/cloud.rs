//! Clients for cloud object storage and compatible servers. The endpoint and credentials come from
//! each provider's standard environment variables.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, S3ConditionalPut};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{Error, ObjectStore, ObjectStoreScheme, Result, RetryConfig};

use crate::crypto::provider;

/// How long the client library retries a request before the journal handles the failure.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the object storage client for a URL.
pub(super) fn open(scheme: &ObjectStoreScheme, url: &str) -> Result<Arc<dyn ObjectStore>> {
    Arc::unwrap_or_clone(provider()).install_default().ok(); // Fails if a provider is already installed.
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    match scheme {
        ObjectStoreScheme::AmazonS3 => AmazonS3Builder::from_env()
            .with_url(url)
            .with_conditional_put(S3ConditionalPut::ETagMatch)
            .with_retry(retry)
            .build()
            .map(|store| Arc::new(store) as _),
        ObjectStoreScheme::GoogleCloudStorage => GoogleCloudStorageBuilder::from_env()
            .with_url(url)
            .with_retry(retry)
            .build()
            .map(|store| Arc::new(store) as _),
        ObjectStoreScheme::MicrosoftAzure => MicrosoftAzureBuilder::from_env()
            .with_url(url)
            .with_retry(retry)
            .build()
            .map(|store| Arc::new(store) as _),
        other => Err(Error::NotSupported {
            source: format!("unsupported object storage provider {other:?}").into(),
        }),
    }
}
