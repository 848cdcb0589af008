//! The web console: its static assets and the private JSON API behind them.
//!
//! The console sends ordinary Kafka requests to the broker, like any client. Only the console's own
//! page can call the API; other sites cannot, even in the same browser.

pub(super) mod client;
mod cluster;
pub(super) mod csrf;
mod groups;
pub mod http;
pub mod listeners;
mod messages;
pub mod monitoring;
mod offsets;
mod partition_metrics;
mod produce;
mod records;
mod sessions;
mod topics;
pub mod warnings;

use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::api::call::CloseConnection;
use crate::api::server::ServerState;
use crate::api::session::Session;
use crate::console::client::{ConsoleError, ConsoleSession};
use crate::console::http::ConnectionInfo;
use crate::console::listeners::{AdmittedClient, ListenerInfo, admit_client};
use crate::console::sessions::{SessionStore, random_token};

/// The HTML page, with a placeholder for the CSRF token.
const INDEX_HTML: &str = include_str!("console/page/page.html");

/// The placeholder in the HTML page that is replaced with the CSRF token.
const TOKEN_PLACEHOLDER: &str = "{{token}}";

/// The static assets: file name, content type and content.
const ASSETS: [(&str, &str, &str); 9] = [
    ("page.css", "text/css", include_str!("console/page/page.css")),
    ("page.js", "text/javascript", include_str!("console/page/page.js")),
    ("common.js", "text/javascript", include_str!("console/page/common.js")),
    ("topics.js", "text/javascript", include_str!("console/page/topics.js")),
    ("messages.js", "text/javascript", include_str!("console/page/messages.js")),
    ("produce.js", "text/javascript", include_str!("console/page/produce.js")),
    ("groups.js", "text/javascript", include_str!("console/page/groups.js")),
    ("cluster.js", "text/javascript", include_str!("console/page/cluster.js")),
    ("warnings.js", "text/javascript", include_str!("console/page/warnings.js")),
];

/// The Content Security Policy: no cross-origin resources, no inline scripts, and no framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// The response body for a remote client that no listener admits.
const LOCAL_ONLY_MESSAGE: &str = "This console only accepts connections from the broker's host, because no --listen address accepts remote clients without TLS.\n\n\
    To reach it from your machine, open an SSH tunnel:\n\n    ssh -L 8092:localhost:PORT HOST\n\nThen open http://localhost:8092/\n";

/// State shared by all console requests.
struct ConsoleState {
    server: Arc<ServerState>,
    listeners: Vec<ListenerInfo>,
    sessions: SessionStore,
    /// The CSRF token, which is embedded in the page and sent with every API call.
    csrf_token: String,
    /// Held by a page whose memory grows with the number of partitions.
    large_page: Mutex<()>,
}

#[derive(Deserialize)]
struct SignInRequest {
    user: String,
    password: String,
}

/// Returns the console's routes. `listeners` are the broker's client listeners.
pub(super) fn routes(server: Arc<ServerState>, listeners: Vec<ListenerInfo>) -> Router {
    let Ok(csrf_token) = random_token() else { return Router::new() };
    let console = ConsoleState {
        server,
        listeners,
        sessions: SessionStore::default(),
        csrf_token,
        large_page: Mutex::default(),
    };
    Router::new()
        .route("/", get(serve_index))
        .route("/console/{file}", get(serve_asset))
        .route("/console/api/{name}", post(handle_api_call))
        .with_state(Arc::new(console))
}

async fn serve_index(
    State(console): State<Arc<ConsoleState>>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    headers: HeaderMap,
) -> Response {
    if !connection.has_tls
        && let Err(error) = csrf::check_host(&headers, &console.listeners)
    {
        return error.into_response();
    }
    if admit_client(&console.listeners, connection).is_some() {
        return build_response(
            StatusCode::OK,
            "text/html",
            INDEX_HTML.replace(TOKEN_PLACEHOLDER, &console.csrf_token),
        );
    }
    let port = connection.local.port().to_string();
    build_response(StatusCode::FORBIDDEN, "text/plain", LOCAL_ONLY_MESSAGE.replace("PORT", &port))
}

async fn serve_asset(Path(name): Path<String>) -> Response {
    match ASSETS.iter().find(|asset| asset.0 == name) {
        Some((_, content_type, text)) => {
            build_response(StatusCode::OK, content_type, (*text).to_owned())
        }
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn build_response(status: StatusCode, content_type: &str, body: String) -> Response {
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
        let Self(status, message) = self;
        build_response(status, "application/json", json!({ "error": message }).to_string())
    }
}

/// Handles an API call, after checking its origin and that a listener admits the client.
async fn handle_api_call(
    State(console): State<Arc<ConsoleState>>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    Path(endpoint): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let result = async {
        if !connection.has_tls {
            csrf::check_host(&headers, &console.listeners)?;
        }
        csrf::check_origin_and_token(&headers, connection, &console.csrf_token)?;
        let local_only = || ConsoleError(StatusCode::FORBIDDEN, LOCAL_ONLY_MESSAGE.into());
        let admitted = admit_client(&console.listeners, connection).ok_or_else(local_only)?;
        console.handle_admitted_call(connection, admitted, (&endpoint, &body), &headers).await
    };
    result.await.unwrap_or_else(ConsoleError::into_response)
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ConsoleError> {
    serde_json::from_slice(body).map_err(|error| ConsoleError::bad_request(error.to_string()))
}

impl ConsoleState {
    async fn handle_admitted_call(
        &self,
        connection: ConnectionInfo,
        admitted: AdmittedClient,
        (endpoint, body): (&str, &[u8]),
        headers: &HeaderMap,
    ) -> Result<Response, ConsoleError> {
        // Browsers share cookies across all ports of a host, so the name includes the port.
        let cookie_name = format!("straum-{}", connection.local.port());
        let cookie = csrf::cookie_value(headers, &cookie_name);
        let set_cookie = |value: &str| {
            let secure = if connection.has_tls { "; Secure" } else { "" };
            let cookie =
                format!("{cookie_name}={value}; Path=/console/; HttpOnly; SameSite=Strict{secure}");
            (
                [(header::SET_COOKIE, cookie)],
                build_response(StatusCode::OK, "application/json", "{}".into()),
            )
                .into_response()
        };
        if endpoint == "login" {
            let SignInRequest { user, password } = parse_body(body)?;
            let session = self.new_session(Session::unauthenticated(admitted.client));
            return Ok(set_cookie(&self.sessions.sign_in(session, &user, &password).await?));
        }
        if endpoint == "logout" {
            self.sessions.sign_out(cookie.unwrap_or_default());
            return Ok(set_cookie(""));
        }
        let signed_in = cookie.and_then(|cookie| self.sessions.find(cookie));
        let (session, user) = match signed_in {
            Some((session, user)) => (session, Some(user)),
            None if admitted.must_sign_in => {
                return Err(ConsoleError(
                    StatusCode::UNAUTHORIZED,
                    "Authentication required.".into(),
                ));
            }
            None => (self.new_session(Session::new(admitted.client)), None),
        };
        let response = match endpoint {
            "about" => self.handle_about(user.as_deref()).await?,
            "listeners" => cluster::describe_listeners(&self.listeners).await,
            "topics" | "topic" | "groups" | "group" | "reset-offsets" => {
                let _turn = self.large_page.lock().await;
                dispatch(&session, endpoint, body).await?
            }
            _ => dispatch(&session, endpoint, body).await?,
        };
        Ok(build_response(StatusCode::OK, "application/json", response.to_string()))
    }

    /// Returns the signed-in user, whether any users exist, and whether the broker is clustered.
    async fn handle_about(&self, user: Option<&str>) -> Result<Value, ConsoleError> {
        let broker = &self.server.broker;
        let is_clustered = broker.read_local(|broker| broker.membership().is_some()).await;
        let is_clustered = is_clustered.map_err(CloseConnection::from)?;
        let has_users = broker.image().users().names().next().is_some();
        Ok(json!({ "user": user, "hasUsers": has_users, "isClustered": is_clustered }))
    }

    fn new_session(&self, session: Session) -> ConsoleSession {
        ConsoleSession {
            server: Arc::clone(&self.server),
            kafka_session: Arc::new(Mutex::new(session)),
        }
    }
}

/// Dispatches an API call that is served by Kafka requests.
async fn dispatch(
    session: &ConsoleSession,
    endpoint: &str,
    body: &[u8],
) -> Result<Value, ConsoleError> {
    match endpoint {
        "topics" => topics::list_topics(session, parse_body(body)?).await,
        "topic" => topics::describe_topic(session, parse_body(body)?).await,
        "search" => messages::search(session, parse_body(body)?).await,
        "message" => messages::get_message(session, parse_body(body)?).await,
        "produce" => produce::produce_message(session, parse_body(body)?).await,
        "groups" => groups::list_groups(session, parse_body(body)?).await,
        "group" => groups::describe_group(session, parse_body(body)?).await,
        "reset-offsets" => groups::reset_offsets(session, parse_body(body)?).await,
        "cluster" => cluster::describe_cluster(session).await,
        _ => Err(ConsoleError(StatusCode::NOT_FOUND, "Unknown API endpoint.".into())),
    }
}
