//! Keeps out the pages of other sites, which run in the same browser and could ask here in its user's name.

use std::net::IpAddr;

use axum::http::{HeaderMap, StatusCode, header};
use subtle::ConstantTimeEq;

use crate::console::ask::Problem;
use crate::console::doors::Door;

/// The header in which the page sends its token. A page of another site cannot send it: the browser would ask here first, and gets no leave.
const TOKEN: &str = "x-straum-token";

fn refuse(words: impl Into<String>) -> Problem {
    Problem(StatusCode::FORBIDDEN, words.into())
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Checks that the page was opened by an address or a name of this machine. Another site may have a name that leads here (DNS
/// rebinding), and its page would pass for ours.
pub(super) fn check_host(headers: &HeaderMap, doors: &[Door]) -> Result<(), Problem> {
    let authority = text(headers, header::HOST.as_str()).unwrap_or_default();
    let host = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let host = host.map_or(authority, |(host, _)| host);
    let is_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_told = |door: &Door| door.names().any(|name| name.eq_ignore_ascii_case(host));
    if is_ip || host.eq_ignore_ascii_case("localhost") || doors.iter().any(is_told) {
        return Ok(());
    }
    Err(refuse(format!(
        "This broker does not know that it is called {host}. Open it by an IP address, or give --advertise."
    )))
}

/// Checks that a question comes from a page that this process sent.
pub(super) fn check(headers: &HeaderMap, doors: &[Door], token: &str) -> Result<(), Problem> {
    check_host(headers, doors)?;
    let site = text(headers, "sec-fetch-site").unwrap_or("same-origin");
    let host = text(headers, header::HOST.as_str());
    let is_own = |origin: &str| origin.split_once("://").map(|(_, host)| host) == host;
    if site != "same-origin" || !text(headers, header::ORIGIN.as_str()).is_none_or(is_own) {
        return Err(refuse("Only the console's own page can ask here."));
    }
    let given = text(headers, TOKEN).unwrap_or_default();
    if !bool::from(given.as_bytes().ct_eq(token.as_bytes())) {
        let words = "The broker was started again since this page was loaded: load it again.";
        return Err(Problem(StatusCode::PRECONDITION_FAILED, words.into()));
    }
    Ok(())
}

/// The value of a cookie.
pub(super) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|all| all.to_str().ok());
    let mut all = all.flat_map(|all| all.split("; ")).filter_map(|one| one.split_once('='));
    all.find(|(its_name, _)| *its_name == name).map(|(_, value)| value)
}
