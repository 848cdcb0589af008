//! Protection against cross-site request forgery (CSRF) and DNS rebinding.

use std::net::IpAddr;

use axum::http::{HeaderMap, StatusCode, header};
use subtle::ConstantTimeEq;

use crate::error::ConsoleError;
use crate::http::ConnectionInfo;
use crate::listeners::ListenerInfo;

/// The header that carries the CSRF token. Another site cannot set it: a custom header triggers a
/// CORS preflight, which the console never approves.
const TOKEN_HEADER: &str = "x-straum-token";

/// A value that is not ASCII counts as empty, not as absent.
fn header_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    Some(headers.get(name)?.to_str().unwrap_or_default())
}

/// Checks that the `Host` header is an IP address, `localhost` or a listener's host name. Without
/// this check, another site could point its own name at this host (DNS rebinding) and pass as
/// same-origin. Over TLS this is not needed, because the browser checks the certificate's names.
pub(super) fn check_host(
    headers: &HeaderMap,
    listeners: &[ListenerInfo],
) -> Result<(), ConsoleError> {
    let authority = header_value(headers, header::HOST.as_str()).unwrap_or_default();
    let host = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let host = host.map_or(authority, |(host, _)| host);
    let is_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let has_host =
        |listener: &ListenerInfo| listener.host_names().any(|name| name.eq_ignore_ascii_case(host));
    if is_ip || host.eq_ignore_ascii_case("localhost") || listeners.iter().any(has_host) {
        return Ok(());
    }
    Err(ConsoleError::forbidden(format!(
        "Unrecognized host name {host}. Open the console by IP address, serve it over TLS, or \
         start the broker with --advertise set to this name."
    )))
}

/// Checks that an API call comes from a page that this process served.
pub(super) fn check_origin_and_token(
    headers: &HeaderMap,
    connection: ConnectionInfo,
    token: &str,
) -> Result<(), ConsoleError> {
    let site = header_value(headers, "sec-fetch-site").unwrap_or("same-origin");
    let host = header_value(headers, header::HOST.as_str());
    let is_same_origin = |origin: &str| match origin.split_once("://") {
        Some(("https", authority)) => Some(authority) == host, // A proxy may terminate TLS.
        Some(("http", authority)) => Some(authority) == host && !connection.has_tls,
        _ => false,
    };
    if site != "same-origin"
        || !header_value(headers, header::ORIGIN.as_str()).is_none_or(is_same_origin)
    {
        return Err(ConsoleError::forbidden("Cross-origin requests are not allowed."));
    }
    let sent_token = header_value(headers, TOKEN_HEADER).unwrap_or_default();
    if !bool::from(sent_token.as_bytes().ct_eq(token.as_bytes())) {
        let message = "The broker has restarted since this page was loaded. Reload the page.";
        return Err(ConsoleError::new(StatusCode::PRECONDITION_FAILED, message));
    }
    Ok(())
}

/// Returns the value of the named cookie.
pub(super) fn cookie_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split("; "))
        .filter_map(|pair| pair.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}
