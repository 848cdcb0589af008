//! Clients for cloud object storage and compatible servers. The endpoint and credentials come from
//! each provider's standard environment variables.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, S3ConditionalPut,
};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{
    BackoffConfig, ClientConfigKey, ClientOptions, CredentialProvider, Error, ObjectStore,
    ObjectStoreScheme, Result, RetryConfig,
};
use straum_protocol::tls::provider;
use tokio::time::timeout;

use super::StoreOpenError;
use super::requests::{MAX_BACKOFF, RetryingClient};
use crate::metrics::StorageMetrics;

/// How long a request waits for credentials from the EC2 instance metadata service.
const INSTANCE_CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const AWS_CREDENTIALS_HINT: &str = "set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and \
    AWS_REGION; to take the keys from a profile, run \
    `eval \"$(aws configure export-credentials --format env)\"`";

/// Creates the object storage client for a URL.
pub(super) fn open(
    scheme: &ObjectStoreScheme,
    url: &str,
    metrics: &StorageMetrics,
) -> Result<Arc<dyn ObjectStore>, StoreOpenError> {
    // This fails only if a provider is already installed.
    Arc::unwrap_or_clone(provider()).install_default().ok();
    let connector = RetryingConnector(metrics.clone());
    // The library retries only what `RetryingClient` passes on: a conflict between conditional
    // puts, an error in the body of a 200 response, and an interrupted large download.
    let backoff = BackoffConfig { max_backoff: MAX_BACKOFF, ..BackoffConfig::default() };
    let retry = RetryConfig { backoff, ..RetryConfig::default() };
    Ok(match scheme {
        ObjectStoreScheme::AmazonS3 => Arc::new(
            with_aws_credentials(AmazonS3Builder::from_env().with_url(url))?
                .with_conditional_put(S3ConditionalPut::ETagMatch)
                .with_http_connector(connector)
                .with_retry(retry)
                .build()?,
        ),
        ObjectStoreScheme::GoogleCloudStorage => Arc::new(
            GoogleCloudStorageBuilder::from_env()
                .with_url(url)
                .with_http_connector(connector)
                .with_retry(retry)
                .build()?,
        ),
        ObjectStoreScheme::MicrosoftAzure => Arc::new(
            MicrosoftAzureBuilder::from_env()
                .with_url(url)
                .with_http_connector(connector)
                .with_retry(retry)
                .build()?,
        ),
        _ => return Err(StoreOpenError::UnsupportedUrl),
    })
}

#[derive(Debug)]
struct RetryingConnector(StorageMetrics);

impl HttpConnector for RetryingConnector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient> {
        let total_timeout =
            |options: &ClientOptions| options.get_config_value(&ClientConfigKey::Timeout);
        let mut options = options.clone();
        // The default of 30 s would cut off a large transfer that makes progress.
        if total_timeout(&options) == total_timeout(&ClientOptions::default()) {
            options = options.with_timeout_disabled();
        }
        let client = ReqwestConnector::default().connect(&options)?;
        Ok(HttpClient::new(RetryingClient::new(client, self.0.clone())))
    }
}

/// Without credentials in the environment, the library falls back to the instance's role. That is
/// the wrong identity if a profile was asked for, and outside EC2 it fails slowly and obscurely.
fn with_aws_credentials(builder: AmazonS3Builder) -> Result<AmazonS3Builder, StoreOpenError> {
    let profile_variable = ["AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE"]
        .into_iter()
        .find(|name| env::var_os(name).is_some_and(|value| !value.is_empty()));
    let sources = [
        AmazonS3ConfigKey::AccessKeyId,
        AmazonS3ConfigKey::SecretAccessKey,
        AmazonS3ConfigKey::WebIdentityTokenFile,
        AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
    ];
    let has_credentials = sources.iter().any(|key| builder.get_config_value(key).is_some());
    match profile_variable {
        Some(variable) if has_credentials => {
            tracing::warn!(
                variable,
                "AWS profiles are ignored; using the environment's credentials"
            );
            Ok(builder)
        }
        Some(variable) => Err(StoreOpenError::AwsProfile(variable)),
        None if has_credentials => Ok(builder),
        None => {
            let uncounted = RetryingConnector(StorageMetrics::default());
            let client = builder.clone().with_http_connector(uncounted).build()?;
            let credentials = InstanceCredentials(Arc::clone(client.credentials()));
            Ok(builder.with_credentials(Arc::new(credentials)))
        }
    }
}

/// The credentials of the EC2 instance's role, with a deadline and an error that says what to do.
#[derive(Debug)]
struct InstanceCredentials(AwsCredentialProvider);

#[async_trait]
impl CredentialProvider for InstanceCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Result<Arc<AwsCredential>> {
        let reason = match timeout(INSTANCE_CREDENTIALS_TIMEOUT, self.0.get_credential()).await {
            Ok(Ok(credential)) => return Ok(credential),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".to_owned(),
        };
        let message = format!(
            "no AWS credentials in the environment or from the instance metadata service \
             ({reason}), and ~/.aws is not read; {AWS_CREDENTIALS_HINT}"
        );
        Err(Error::Generic { store: "S3", source: message.into() })
    }
}
