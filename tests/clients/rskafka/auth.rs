//! Client security settings, from the environment that tests/security/auth.sh exports.

use std::env::var;
use std::error::Error;
use std::fs::read_to_string;
use std::sync::Arc;

use rskafka::client::{ClientBuilder, Credentials, OauthBearerCredentials, SaslConfig};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

/// Configures TLS and SASL if SECURITY is set.
pub fn configure(client: ClientBuilder) -> Result<ClientBuilder, Box<dyn Error>> {
    let Ok(files) = var("TLS_FILES") else { return Ok(client) };
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(format!("{files}/ca.pem"))?)?;
    let certificate = CertificateDer::from_pem_file(format!("{files}/client.pem"))?;
    let key = PrivateKeyDer::from_pem_file(format!("{files}/client.key"))?;
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let client = client.tls_config(Arc::new(tls.with_client_auth_cert(vec![certificate], key)?));
    let credentials =
        || Ok::<_, Box<dyn Error>>(Credentials::new(var("SASL_USER")?, var("SASL_PASSWORD")?));
    Ok(match var("SASL_MECHANISM")?.as_str() {
        "PLAIN" => client.sasl_config(SaslConfig::Plain(credentials()?)),
        "SCRAM-SHA-256" => client.sasl_config(SaslConfig::ScramSha256(credentials()?)),
        "SCRAM-SHA-512" => client.sasl_config(SaslConfig::ScramSha512(credentials()?)),
        "OAUTHBEARER" => {
            let token = read_to_string(format!("{files}/token"))?;
            let callback = Arc::new(move || {
                let token = token.clone();
                Box::pin(async { Ok(token) }) as _
            });
            let credentials =
                OauthBearerCredentials { callback, authz_id: None, bearer_kvs: Vec::new() };
            client.sasl_config(SaslConfig::Oauthbearer(credentials))
        }
        _ => client,
    })
}
