//! The console: pages for people, and the answers that these ask for. It asks the broker as any client does. Only the pages themselves
//! can ask here: other sites cannot, in the same browser either.

pub(super) mod ask;
mod cluster;
pub mod doors;
mod groups;
pub(super) mod guard;
mod guests;
pub mod http;
mod messages;
mod monitoring;
mod offsets;
mod records;
mod topics;
pub mod warnings;
mod write;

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
use crate::api::server::Server;
use crate::api::session::Session;
use crate::console::ask::{Guest, Problem};
use crate::console::doors::{Door, Visitor, visitor};
use crate::console::guests::{Guests, secret};
use crate::console::http::Ends;

/// The page, with a place for the token.
const PAGE: &str = include_str!("console/page/page.html");

/// The place in the page where the token stands.
const TOKEN: &str = "{{token}}";

/// The other files of the page: name, type and text.
const FILES: [(&str, &str, &str); 9] = [
    ("page.css", "text/css", include_str!("console/page/page.css")),
    ("page.js", "text/javascript", include_str!("console/page/page.js")),
    ("parts.js", "text/javascript", include_str!("console/page/parts.js")),
    ("topics.js", "text/javascript", include_str!("console/page/topics.js")),
    ("messages.js", "text/javascript", include_str!("console/page/messages.js")),
    ("writer.js", "text/javascript", include_str!("console/page/writer.js")),
    ("groups.js", "text/javascript", include_str!("console/page/groups.js")),
    ("cluster.js", "text/javascript", include_str!("console/page/cluster.js")),
    ("problems.js", "text/javascript", include_str!("console/page/problems.js")),
];

/// A browser loads nothing from elsewhere for the page, runs no code but its files, and shows it in no other page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// The page that somebody gets who is not let in.
const CLOSED: &str = "This broker's console is for those on its own machine, since no --listen lets in others without TLS.\n\n\
                      From yours, ssh can bring you there:\n\n    ssh -L 8092:localhost:PORT MACHINE\n\nThen open http://localhost:8092/\n";

/// The state of the console.
struct Console {
    server: Arc<Server>,
    doors: Vec<Door>,
    guests: Guests,
    /// The text that the page got, and that it sends with all that it asks.
    token: String,
}

#[derive(Deserialize)]
struct Credentials {
    user: String,
    password: String,
}

/// The console of a broker. `doors` are its listeners.
pub(super) fn routes(server: Arc<Server>, doors: Vec<Door>) -> Router {
    let Ok(token) = secret() else { return Router::new() };
    let console = Console { server, doors, guests: Guests::default(), token };
    Router::new()
        .route("/", get(page))
        .route("/console/{file}", get(file))
        .route("/console/ask/{name}", post(answer))
        .with_state(Arc::new(console))
}

async fn page(
    State(console): State<Arc<Console>>,
    ConnectInfo(ends): ConnectInfo<Ends>,
    headers: HeaderMap,
) -> Response {
    if let Err(refused) = guard::check_host(&headers, &console.doors) {
        return refused.into_response();
    }
    if visitor(&console.doors, ends.local, ends.remote).is_some() {
        return sent(StatusCode::OK, "text/html", PAGE.replace(TOKEN, &console.token));
    }
    let port = ends.local.port().to_string();
    sent(StatusCode::FORBIDDEN, "text/plain", CLOSED.replace("PORT", &port))
}

async fn file(Path(name): Path<String>) -> Response {
    match FILES.iter().find(|file| file.0 == name) {
        Some((_, kind, text)) => sent(StatusCode::OK, kind, (*text).to_owned()),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn sent(status: StatusCode, kind: &str, text: String) -> Response {
    let kind = format!("{kind}; charset=utf-8");
    let headers = [
        (header::CONTENT_TYPE, kind.as_str()),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, text).into_response()
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Self(status, words) = self;
        sent(status, "application/json", json!({ "problem": words }).to_string())
    }
}

/// Answers a question of the page.
async fn answer(
    State(console): State<Arc<Console>>,
    ConnectInfo(ends): ConnectInfo<Ends>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let answered = async {
        guard::check(&headers, &console.doors, &console.token)?;
        let closed = || Problem(StatusCode::FORBIDDEN, CLOSED.into());
        let visitor = visitor(&console.doors, ends.local, ends.remote).ok_or_else(closed)?;
        console.answer(ends, visitor, (&name, &body), &headers).await
    };
    answered.await.unwrap_or_else(Problem::into_response)
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| Problem::wrong(error.to_string()))
}

impl Console {
    async fn answer(
        &self,
        ends: Ends,
        visitor: Visitor,
        (name, body): (&str, &[u8]),
        headers: &HeaderMap,
    ) -> Result<Response, Problem> {
        // Cookies are the same for all ports of a machine.
        let cookie_name = format!("straum-{}", ends.local.port());
        let cookie = guard::cookie(headers, &cookie_name);
        let set_cookie = |value: &str| {
            let cookie =
                format!("{cookie_name}={value}; Path=/console/; HttpOnly; SameSite=Strict");
            ([(header::SET_COOKIE, cookie)], sent(StatusCode::OK, "application/json", "{}".into()))
                .into_response()
        };
        if name == "login" {
            let Credentials { user, password } = read(body)?;
            let guest = self.guest(Session::unauthenticated(visitor.client));
            return Ok(set_cookie(&self.guests.log_in(guest, &user, &password).await?));
        }
        if name == "logout" {
            self.guests.log_out(cookie.unwrap_or_default());
            return Ok(set_cookie(""));
        }
        let known = cookie.and_then(|cookie| self.guests.find(cookie));
        let (guest, user) = match known {
            Some((guest, user)) => (guest, Some(user)),
            None if visitor.must_log_in => {
                return Err(Problem(StatusCode::UNAUTHORIZED, "This broker wants a login.".into()));
            }
            None => (self.guest(Session::new(visitor.client)), None),
        };
        let answer = match name {
            "about" => self.about(user.as_deref()).await?,
            "listeners" => cluster::listeners(&self.doors).await,
            _ => ask(&guest, name, body).await?,
        };
        Ok(sent(StatusCode::OK, "application/json", answer.to_string()))
    }

    /// The signed-in user, whether any users exist, and whether the broker is part of a cluster.
    async fn about(&self, user: Option<&str>) -> Result<Value, Problem> {
        let broker = &self.server.broker;
        let is_shared = broker.read_local(|broker| broker.membership().is_some()).await;
        let is_shared = is_shared.map_err(CloseConnection::from)?;
        let has_users = broker.image().users().names().next().is_some();
        Ok(json!({ "user": user, "hasUsers": has_users, "isShared": is_shared }))
    }

    fn guest(&self, session: Session) -> Guest {
        Guest { server: Arc::clone(&self.server), session: Arc::new(Mutex::new(session)) }
    }
}

/// Asks the broker for what a page shows, or wants to be done.
async fn ask(guest: &Guest, name: &str, body: &[u8]) -> Result<Value, Problem> {
    match name {
        "topics" => topics::list(guest, read(body)?).await,
        "topic" => topics::one(guest, read(body)?).await,
        "search" => messages::search(guest, read(body)?).await,
        "message" => messages::one(guest, read(body)?).await,
        "write" => write::write(guest, read(body)?).await,
        "groups" => groups::list(guest, read(body)?).await,
        "group" => groups::one(guest, read(body)?).await,
        "move" => groups::move_offsets(guest, read(body)?).await,
        "cluster" => cluster::cluster(guest).await,
        _ => Err(Problem(StatusCode::NOT_FOUND, "There is no such question.".into())),
    }
}
