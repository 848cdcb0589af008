//! `--ssl-client-auth`: which listeners ask clients for a certificate.

use std::str::FromStr;

use clap::ValueEnum;
use straum_broker::metadata::security_protocol::SecurityProtocol;
use straum_broker::net::tls::ClientAuth;

/// What a value of `--ssl-client-auth` can select a listener by.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerId {
    pub(super) protocol: SecurityProtocol,
    /// The port as given in `--listen`, which may be 0.
    pub(super) port: u16,
}

/// The listeners that a value applies to. The later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Ssl,
    SaslSsl,
    Port(u16),
}

/// A value of `--ssl-client-auth`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientAuthSetting {
    scope: Scope,
    client_auth: ClientAuth,
}

/// The reason why client certificates are misconfigured.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClientAuthError {
    #[error("expected required, requested or none, optionally after SSL=, SASL_SSL= or PORT=")]
    Syntax,
    #[error(
        "a value of --ssl-client-auth matches no --listen. A value applies to the SSL listeners, \
         to the SASL_SSL listeners if it starts with SASL_SSL=, or to the TLS listener on PORT if \
         it starts with PORT="
    )]
    NoListener,
    #[error("--ssl-client-auth needs --tls-client-ca to verify client certificates")]
    NoTruststore,
    #[error(
        "--tls-client-ca has no effect because no listener asks for a client certificate. To \
         require one in addition to SASL, add --ssl-client-auth SASL_SSL=required"
    )]
    UnusedTruststore,
}

impl FromStr for ClientAuthSetting {
    type Err = ClientAuthError;

    fn from_str(text: &str) -> Result<Self, ClientAuthError> {
        let (scope, value) = text.split_once('=').unwrap_or(("SSL", text));
        let scope = match scope.parse() {
            Ok(SecurityProtocol::Ssl) => Scope::Ssl,
            Ok(SecurityProtocol::SaslSsl) => Scope::SaslSsl,
            _ => Scope::Port(scope.parse().map_err(|_| ClientAuthError::Syntax)?),
        };
        let client_auth = ClientAuth::from_str(value, true).map_err(|_| ClientAuthError::Syntax)?;
        Ok(Self { scope, client_auth })
    }
}

impl ClientAuthSetting {
    fn applies_to(self, ListenerId { protocol, port }: ListenerId) -> bool {
        match self.scope {
            Scope::Ssl => protocol == SecurityProtocol::Ssl,
            Scope::SaslSsl => protocol == SecurityProtocol::SaslSsl,
            Scope::Port(scope) => protocol.has_tls() && port == scope,
        }
    }
}

/// Returns whether each listener asks for a certificate.
pub(super) fn resolve(
    settings: &[ClientAuthSetting],
    has_truststore: bool,
    listeners: &[ListenerId],
) -> Result<Vec<ClientAuth>, ClientAuthError> {
    if !settings.iter().all(|setting| listeners.iter().any(|id| setting.applies_to(*id))) {
        return Err(ClientAuthError::NoListener);
    }

    let default = has_truststore
        .then_some(ClientAuthSetting { scope: Scope::Ssl, client_auth: ClientAuth::Required });
    let resolve = |listener: &ListenerId| {
        let applicable =
            default.iter().chain(settings).filter(|setting| setting.applies_to(*listener));
        // Of several settings with the same scope, the last applies, so the default comes first.
        let most_specific = applicable.max_by_key(|setting| setting.scope);
        most_specific.map_or(ClientAuth::None, |setting| setting.client_auth)
    };
    let resolved: Vec<_> = listeners.iter().map(resolve).collect();

    let is_used = resolved.iter().any(|client_auth| *client_auth != ClientAuth::None);
    if is_used && !has_truststore {
        return Err(ClientAuthError::NoTruststore);
    }
    if !is_used && has_truststore && settings.is_empty() {
        return Err(ClientAuthError::UnusedTruststore);
    }
    Ok(resolved)
}

#[cfg(test)]
mod tests {
    use ClientAuth::{None, Requested, Required};
    use SecurityProtocol::{Plaintext, SaslSsl, Ssl};

    use super::*;

    #[test]
    fn most_specific_value_applies_and_values_without_effect_are_rejected() {
        let resolve = |values: &[&str], has_truststore, listeners: &[ListenerId]| {
            let settings: Result<Vec<_>, _> = values.iter().map(|value| value.parse()).collect();
            resolve(&settings?, has_truststore, listeners)
        };
        let all = [(Ssl, 1), (Ssl, 2), (SaslSsl, 3), (Plaintext, 4)]
            .map(|(protocol, port)| ListenerId { protocol, port });
        for (values, expected) in [
            (&[][..], Ok(vec![Required, Required, None, None])),
            (&["requested"], Ok(vec![Requested, Requested, None, None])),
            (&["2=none", "SSL=requested"], Ok(vec![Requested, None, None, None])),
            (&["sasl_ssl=REQUIRED"], Ok(vec![Required, Required, Required, None])),
            (&["4=required"], Err(ClientAuthError::NoListener)),
            (&["PLAINTEXT=required"], Err(ClientAuthError::Syntax)),
        ] {
            assert_eq!(resolve(values, true, &all), expected, "{values:?}");
        }
        assert_eq!(resolve(&[], false, &all), Ok(vec![None; 4]));
        assert_eq!(resolve(&["required"], false, &all), Err(ClientAuthError::NoTruststore));
        assert_eq!(resolve(&[], true, &all[2..]), Err(ClientAuthError::UnusedTruststore));
        assert_eq!(resolve(&["required"], true, &all[2..]), Err(ClientAuthError::NoListener));
    }
}
