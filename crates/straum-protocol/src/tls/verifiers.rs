//! Verifies a peer's certificate. As in Java, a certificate is trusted if it is itself in the
//! truststore (pinned), or if a CA in the truststore has issued it. Chains and signatures are
//! verified by `webpki`.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::RawPublicKeyEntity;

use super::truststore::{Truststore, parse};
use super::{all_algorithms, provider, public_key};

/// The maximum number of a client's intermediate certificates, as in Java. Each can cost a
/// signature verification before the client is authenticated.
const MAX_INTERMEDIATES: usize = 10;

/// The maximum total size of a client's certificates, in bytes. Its connection keeps them all.
const MAX_CHAIN_BYTES: usize = 16 << 10;

/// The maximum size of the issuer names in a certificate request, in bytes. Java rejects a
/// handshake message above 32 KiB.
const MAX_HINTS_BYTES: usize = 30_000;

/// Says what is wrong with a peer's certificate, and how to correct it. Returns `None` for other
/// errors, and for those whose own message suffices.
pub fn explain_rejection(error: &Error) -> Option<&'static str> {
    let Error::InvalidCertificate(error) = error else { return None };
    Some(match error {
        CertificateError::UnknownIssuer => {
            "it is not in the truststore, and no CA there has issued it. Send the intermediate \
             certificates with it. Each issuer must be X.509 version 3 with \
             basicConstraints=CA:TRUE"
        }
        CertificateError::BadSignature => {
            "a signature is invalid: the CA was recreated with a new key, or an RSA key has fewer \
             than 2048 bits. Reissue the certificate"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "it is signed with an unsupported algorithm, such as SHA-1, DSA, Ed448 or an RSA-PSS \
             key. Reissue it with `openssl x509 -req -sha256` and an RSA, EC or Ed25519 CA, or add \
             the certificate itself to the truststore"
        }
        CertificateError::Other(OtherError(cause)) => match cause.downcast_ref()? {
            webpki::Error::UnsupportedCertVersion => {
                "it, or an intermediate, is X.509 version 1. Reissue it with an extension, as in \
                 `openssl x509 -req -extfile <(echo basicConstraints=CA:FALSE)`. Adding it to the \
                 truststore also works, but lets a self-signed one issue certificates"
            }
            webpki::Error::CaUsedAsEndEntity => {
                "it is a CA certificate (CA:TRUE), and is not in the truststore. Reissue it with \
                 basicConstraints=CA:FALSE. Adding it to the truststore also works, but lets it \
                 issue certificates"
            }
            webpki::Error::UnsupportedCriticalExtension => {
                "it, or an intermediate, has an unsupported critical extension, such as \
                 certificatePolicies. Reissue it without marking the extension critical, or add \
                 the certificate itself to the truststore"
            }
            webpki::Error::MaximumPathDepthExceeded => {
                "its chain is too long. Send only the intermediate certificates that lead to the \
                 CA: at most 10, and 16 KiB in total"
            }
            _ => return None,
        },
        _ => return None,
    })
}

/// Like the function of rustls, which cannot read the key of every pinned certificate.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let schemes = all_algorithms().mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
    let signature = signed.signature();
    if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    Err(CertificateError::BadSignature.into())
}

fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate)?;
    verify_tls13_signature_with_raw_key(message, &key, signed, &all_algorithms())
}

/// What a client requires of a server's certificate.
#[derive(Debug)]
pub enum ServerVerifier {
    /// Only that the server has its private key.
    Any,
    /// That it is trusted.
    Trusted(Truststore),
    /// That it is trusted, and valid for the server's name.
    TrustedForName(Truststore),
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Self::Trusted(truststore) | Self::TrustedForName(truststore) = self
            && !truststore.is_pinned(certificate, now)?
        {
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(certificate)?,
                &truststore.issuers,
                intermediates,
                now,
                all_algorithms().all,
            )?;
        }
        if let Self::TrustedForName(_) = self {
            // Reissuing is the only remedy: version 1 has no subjectAltName.
            let parsed = ParsedCertificate::try_from(certificate);
            verify_server_name(&parsed.map_err(|_| CertificateError::NotValidForName)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        all_algorithms().supported_schemes()
    }
}

/// Returns the first certificate of each subject. `webpki` would try every order of certificates
/// that have the same subject.
fn deduplicate<'a>(intermediates: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    let mut subjects = HashSet::new();
    let has_new_subject = |certificate: &&CertificateDer<'_>| {
        parse(certificate).is_some_and(|parsed| subjects.insert(parsed.subject().as_raw().to_vec()))
    };
    intermediates.iter().filter(has_new_subject).cloned().collect()
}

/// Verifies the certificate of a client that sends one. Whether it must send one is decided after
/// the handshake, because brokers authenticate to each other differently.
#[derive(Debug)]
pub struct ClientVerifier {
    truststore: Truststore,
    /// `None` if the truststore has no CA.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    /// Java clients send a certificate only if its issuer is one of these.
    hints: Vec<DistinguishedName>,
}

impl ClientVerifier {
    /// Creates a verifier that accepts the clients whose certificates `truststore` trusts.
    pub fn new(truststore: Truststore) -> Self {
        let issuers = Arc::clone(&truststore.issuers);
        let chains = WebPkiClientVerifier::builder_with_provider(issuers, provider()).build().ok();
        let mut hints = truststore.issuer_names();
        // TLS prefixes each name with a 16-bit length.
        let encoded_sizes = hints.iter().map(|name| size_of::<u16>() + name.as_ref().len());
        if encoded_sizes.sum::<usize>() > MAX_HINTS_BYTES {
            hints.clear(); // Without hints, a client may send a certificate of any issuer.
        }
        Self { truststore, chains, hints }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = intermediates.iter().chain([certificate]);
        let bytes: usize = chain.map(|certificate| certificate.len()).sum();
        if intermediates.len() > MAX_INTERMEDIATES || bytes > MAX_CHAIN_BYTES {
            let cause = Arc::new(webpki::Error::MaximumPathDepthExceeded);
            return Err(CertificateError::Other(OtherError(cause)).into());
        }
        if self.truststore.is_pinned(certificate, now)? {
            return Ok(ClientCertVerified::assertion());
        }
        let chains = self.chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        chains.verify_client_cert(certificate, &deduplicate(intermediates), now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        all_algorithms().supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::time_provider::TimeProvider;
    use rustls::{ALL_VERSIONS, ClientConfig, ClientConnection, Connection, ServerConfig};
    use rustls::{ServerConnection, SupportedProtocolVersion};

    use super::*;
    use crate::tls::{IdentityError, identity};

    /// A time at which the certificates are valid, whenever they were generated.
    #[derive(Debug)]
    struct Year2100;

    impl TimeProvider for Year2100 {
        fn current_time(&self) -> Option<UnixTime> {
            Some(UnixTime::since_unix_epoch(Duration::from_hours(130 * 365 * 24)))
        }
    }

    fn load<T: PemObject>(name: &str) -> T {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/certificates");
        T::from_pem_file(format!("{directory}/{name}.pem")).unwrap()
    }

    fn identity_of(name: &str) -> Arc<SingleCertAndKey> {
        identity(vec![load(name)], load(name)).unwrap()
    }

    fn truststore(names: &[&str]) -> Truststore {
        Truststore::new(names.iter().map(|name| load(name)).collect())
    }

    fn handshake(
        version: &'static SupportedProtocolVersion,
        (server, server_verifier): (&str, ServerVerifier),
        (client, trusted): (Arc<SingleCertAndKey>, &[&str]),
    ) -> Result<(), Error> {
        let server = ServerConfig::builder_with_details(provider(), Arc::new(Year2100))
            .with_protocol_versions(&[version])?
            .with_client_cert_verifier(Arc::new(ClientVerifier::new(truststore(trusted))))
            .with_cert_resolver(identity_of(server));
        let client = ClientConfig::builder_with_details(provider(), Arc::new(Year2100))
            .with_protocol_versions(&[version])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(server_verifier))
            .with_client_cert_resolver(client);
        let client = ClientConnection::new(client.into(), "localhost".try_into().unwrap())?;
        let mut ends: [Connection; 2] =
            [client.into(), ServerConnection::new(server.into())?.into()];
        while ends.iter().any(|end| end.is_handshaking()) {
            let mut flight = Vec::new();
            ends[0].write_tls(&mut flight).unwrap();
            let mut unread = &flight[..];
            while !unread.is_empty() {
                ends[1].read_tls(&mut unread).unwrap();
                ends[1].process_new_packets()?;
            }
            ends.reverse();
        }
        assert!(ends.iter().all(|end| end.peer_certificates().is_some()));
        Ok(())
    }

    #[test]
    fn client_certificate_is_accepted_or_its_rejection_is_explained() {
        for (client, trusted, explanation) in [
            ("p521", "p521-ca", None),
            ("sha512", "ca", None),
            ("keytool", "leaf", None),
            ("under-v1-ca", "v1-ca", None),
            ("ca", "ca", None),
            ("leaf", "leaf", None),
            ("v1", "v1", None),
            ("marked-ca", "marked-ca", None),
            ("policies", "policies", None),
            ("v1", "ca", Some("version 1")),
            ("marked-ca", "ca", Some("it is a CA certificate")),
            ("policies", "ca", Some("critical extension")),
            ("sha1", "ca", Some("SHA-1")),
            ("leaf", "ca", Some("no CA there has issued it")),
            ("under-leaf", "leaf", Some("no CA there has issued it")),
        ] {
            for version in ALL_VERSIONS {
                let server = ("v1", ServerVerifier::Any);
                let outcome = handshake(version, server, (identity_of(client), &[trusted]));
                match (outcome.map_err(|error| explain_rejection(&error).unwrap()), explanation) {
                    (Ok(()), None) => {}
                    (Err(actual), Some(expected)) if actual.contains(expected) => {}
                    (outcome, _) => panic!("{client} under {trusted}, {version:?}: {outcome:?}"),
                }
            }
        }
    }

    #[test]
    fn pinned_certificate_needs_its_private_key_and_expires() {
        let key = provider().key_provider.load_private_key(load::<PrivateKeyDer<'_>>("leaf"));
        let impostor = Arc::new(CertifiedKey::new(vec![load("v1")], key.unwrap()).into());
        for version in ALL_VERSIONS {
            let client = (Arc::clone(&impostor), &["v1"][..]);
            let outcome = handshake(version, ("leaf", ServerVerifier::Any), client);
            assert_eq!(outcome, Err(CertificateError::BadSignature.into()));
        }
        let mismatched = identity(vec![load("v1")], load("leaf"));
        assert!(matches!(mismatched, Err(IdentityError::Mismatch(_))));
        for (time_s, error) in
            [(0, CertificateError::NotValidYet), (1 << 40, CertificateError::Expired)]
        {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(time_s));
            assert_eq!(truststore(&["v1"]).is_pinned(&load("v1"), now), Err(error));
        }
    }

    #[test]
    fn rsa_pss_key_is_reported_as_unsupported() {
        let outcome = identity(vec![load("rsa-pss")], load("rsa-pss"));
        assert!(matches!(outcome, Err(IdentityError::UnsupportedKey)));
    }

    #[test]
    fn self_signed_server_is_accepted_only_if_pinned_and_for_its_name() {
        let connect = |server, verifier| {
            let client = (identity_of("leaf"), &["leaf"][..]);
            handshake(&rustls::version::TLS13, (server, verifier), client).is_ok()
        };
        assert!(connect("p521-ca", ServerVerifier::TrustedForName(truststore(&["p521-ca"]))));
        assert!(connect("ca", ServerVerifier::Trusted(truststore(&["ca"]))));
        assert!(!connect("ca", ServerVerifier::TrustedForName(truststore(&["ca"]))));
        assert!(!connect("ca", ServerVerifier::Trusted(truststore(&["v1-ca"]))));
    }

    #[test]
    fn chain_has_one_intermediate_per_subject() {
        let [ca, other] = ["ca", "p521-ca"].map(load::<CertificateDer<'_>>);
        assert_eq!(deduplicate(&[ca.clone(), ca.clone(), other.clone()]), [ca, other]);
    }

    #[test]
    fn long_or_large_chain_is_rejected_even_for_a_pinned_certificate() {
        let verifier = ClientVerifier::new(truststore(&["v1"]));
        let now = Year2100.current_time();
        for (count, bytes, is_accepted) in [(10, 1_000, true), (11, 1, false), (1, 17_000, false)] {
            let padding = vec![CertificateDer::from(vec![0; bytes]); count];
            match verifier.verify_client_cert(&load("v1"), &padding, now.unwrap()) {
                Ok(_) => assert!(is_accepted, "{count} of {bytes} bytes"),
                Err(error) => assert!(!is_accepted && explain_rejection(&error).is_some()),
            }
        }
    }

    #[test]
    fn too_many_issuer_names_are_not_sent() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pinned = |number: usize| {
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, format!("{number:01000}"));
            params.self_signed(&key).unwrap().der().clone()
        };
        for (clients, hints) in [(10, 10), (70, 0)] {
            let verifier = ClientVerifier::new(Truststore::new((0..clients).map(pinned).collect()));
            assert_eq!(verifier.root_hint_subjects().len(), hints);
        }
    }
}
