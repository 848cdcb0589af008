//! The console's static files, and the headers of all its responses.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;

use crate::error::ConsoleError;

/// The HTML page, with a placeholder for the CSRF token.
const INDEX_HTML: &str = include_str!("page/page.html");
const TOKEN_PLACEHOLDER: &str = "{{token}}";

/// The size at which an error message is cut off, in bytes. It may quote the request.
const MAX_ERROR_BYTES: usize = 2 * 1024;

/// A static file of the page.
struct Asset {
    name: &'static str,
    text: &'static str,
}

/// Embeds the named files in the binary.
macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        [$(Asset { name: $name, text: include_str!(concat!("page/", $name)) }),*]
    };
}

const ASSETS: &[Asset] = &embed![
    "acls.js",
    "api.js",
    "charts.js",
    "cluster.js",
    "dialogs.js",
    "dom.js",
    "format.js",
    "group.js",
    "groups.js",
    "health.js",
    "messages.js",
    "overview.js",
    "page.css",
    "page.js",
    "quotas.js",
    "records.js",
    "topic.js",
    "topics.js",
    "users.js",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
];

/// No cross-origin resources, no inline scripts, no string is ever parsed as HTML, and no framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) fn index(csrf_token: &str) -> Response {
    build_response(StatusCode::OK, "text/html", INDEX_HTML.replace(TOKEN_PLACEHOLDER, csrf_token))
}

pub(super) async fn serve(Path(name): Path<String>) -> Response {
    let Some(asset) = ASSETS.iter().find(|asset| asset.name == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let is_style = name.rsplit('.').next() == Some("css");
    let content_type = if is_style { "text/css" } else { "text/javascript" };
    build_response(StatusCode::OK, content_type, asset.text)
}

pub(super) fn build_response(
    status: StatusCode,
    content_type: &str,
    body: impl IntoResponse,
) -> Response {
    let content_type = format!("{content_type}; charset=utf-8");
    let headers = [
        (header::CONTENT_TYPE, content_type.as_str()),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

impl IntoResponse for ConsoleError {
    fn into_response(self) -> Response {
        let Self { status, message } = self;
        let message = &message[..message.floor_char_boundary(MAX_ERROR_BYTES)];
        build_response(status, "application/json", json!({ "error": message }).to_string())
    }
}
