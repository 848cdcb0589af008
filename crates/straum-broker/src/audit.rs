//! The audit log: failed authentications, denied requests and admin changes, as events with the
//! target [`AUDIT_TARGET`]. See `docs/security/audit-log.md`.
//!
//! Values come from clients, so they are truncated, and logged as strings, which both log formats
//! quote and escape. Callers never pass a password, a token or a credential.

use std::collections::HashMap;
use std::fmt::{self, Display, Write};
use std::hash::{BuildHasher, RandomState};
use std::mem;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use straum_protocol::acl::ClientIdentity;
use straum_protocol::acl::Operation;
use straum_protocol::names::{MAX_TOPIC_NAME_BYTES, api_name, error_name};
use tracing::{Level, event};

use crate::logging::AUDIT_TARGET;
use crate::metadata::acls::Resource;
use crate::metadata::clients::Client;

/// The period to which the rate limits apply.
const WINDOW: Duration = Duration::from_mins(1);

/// The number of clients whose events are logged in a window.
const MAX_CLIENTS: usize = 100;

/// The number of denied resources that are logged for one request.
const MAX_DENIALS_PER_REQUEST: usize = 8;

/// The maximum size of a field other than `details`, in bytes.
const MAX_FIELD_BYTES: usize = 1_000;

/// The maximum size of `details`, in bytes. A change of all configs of a resource fits.
const MAX_DETAILS_BYTES: usize = 4_000;

/// The maximum size of an item of a list, in bytes. Any topic name fits.
const MAX_ITEM_BYTES: usize = 300;
const _: () = assert!(MAX_ITEM_BYTES >= MAX_TOPIC_NAME_BYTES);

/// The limiter is global, because the log is global.
static LIMITER: LazyLock<Mutex<RateLimiter>> = LazyLock::new(Mutex::default);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A string that rejects whatever exceeds a size.
struct Truncated {
    text: String,
    max_bytes: usize,
}

impl Write for Truncated {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let end = text.floor_char_boundary(self.max_bytes - self.text.len());
        self.text.push_str(&text[..end]);
        if end == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

fn truncate(value: impl Display, max_bytes: usize) -> String {
    let mut truncated = Truncated { text: String::new(), max_bytes };
    match write!(truncated, "{value}") {
        Ok(()) => truncated.text,
        Err(fmt::Error) => truncated.text + "…",
    }
}

fn to_field(value: impl Display) -> String {
    truncate(value, MAX_FIELD_BYTES)
}

/// Formats items as a comma-separated list that fits in `details`. Each item is truncated, so that
/// it cannot displace the others. If they are too many, the list ends with "and N more".
pub(crate) fn list(items: impl IntoIterator<Item: Display>) -> String {
    let mut list = String::new();
    let mut items = items.into_iter();
    while list.len() < MAX_DETAILS_BYTES - 2 * MAX_ITEM_BYTES
        && let Some(item) = items.next()
    {
        list += if list.is_empty() { "" } else { ", " };
        list += &truncate(item, MAX_ITEM_BYTES);
    }
    let list = match items.count() {
        0 => list,
        omitted => format!("{list} and {omitted} more"),
    };
    debug_assert!(list.len() <= MAX_DETAILS_BYTES);
    list
}

/// The limits on the events of one client. Each has a budget of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RateLimit {
    /// For failures, and for requests that change nothing of note.
    Strict,
    /// For changes that matter, but that any consumer can make in a loop.
    Generous,
}

impl RateLimit {
    /// Returns how often the same event is logged in a window.
    fn max_repeats(self) -> u32 {
        match self {
            Self::Strict => 5,
            Self::Generous => 1_000,
        }
    }

    /// Returns how many events are logged in a window.
    fn max_events(self) -> u32 {
        match self {
            Self::Strict => 50,
            Self::Generous => 1_000,
        }
    }
}

/// Who has caused an event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Actor {
    principal: String,
    host: String,
}

fn to_actor(ClientIdentity { principal, host }: ClientIdentity<'_>) -> Actor {
    Actor { principal: to_field(principal), host: host.trim_start_matches('/').to_owned() }
}

#[derive(Debug, Default, Hash)]
struct AuditEvent {
    actor: Actor,
    operation: String,
    resource: String,
    details: String,
    outcome: String,
}

macro_rules! log_event {
    ($level:expr, $kind:literal, $event:expr, $message:literal) => {{
        let AuditEvent { actor, operation, resource, details, outcome } = $event;
        let Actor { principal, host } = actor;
        let details = Some(details.as_str()).filter(|details| !details.is_empty());
        event!(
            target: AUDIT_TARGET,
            $level,
            audit = $kind,
            principal,
            host,
            operation,
            resource,
            outcome,
            details,
            $message
        );
    }};
}

/// Logs a failed authentication. `user` is who the client has claimed to be, if that is known.
pub(crate) fn log_authentication_failure(
    client: &Client,
    mechanism: &str,
    user: Option<&str>,
    reason: impl Display,
) {
    let actor = to_actor(client.identity());
    let principal =
        user.map_or_else(|| actor.principal.clone(), |user| to_field(format_args!("User:{user}")));
    let event = AuditEvent {
        actor: Actor { principal, host: actor.host.clone() },
        operation: "Authenticate".into(),
        resource: to_field(format_args!("Mechanism:{mechanism}")),
        details: to_field(reason),
        outcome: "FAILED".into(),
    };
    // A client can claim any number of names, so the limit is that of the connection's principal.
    if lock(&LIMITER).admit(&actor, &event, RateLimit::Strict) {
        log_event!(Level::WARN, "authentication", &event, "authentication failed");
    }
}

/// The permissions that a request was found to lack. They are denials only if its response says so:
/// a listing merely omits what the client may not see, and a check may succeed when it is retried.
#[derive(Debug, Default)]
pub(crate) struct MissingPermissions(Mutex<Vec<MissingPermission>>);

#[derive(Debug, PartialEq, Eq)]
struct MissingPermission {
    operation: Operation,
    resource: String,
    /// The error that the response has if this is a denial.
    error: ResponseError,
}

impl MissingPermissions {
    /// Notes a failed check.
    pub(crate) fn insert(&self, operation: Operation, resource: Resource<'_>) {
        let mut missing = lock(&self.0);
        if missing.len() < MAX_DENIALS_PER_REQUEST {
            let permission = MissingPermission {
                operation,
                resource: to_field(resource),
                error: resource.authorization_error(),
            };
            if !missing.contains(&permission) {
                missing.push(permission);
            }
        }
    }

    /// Logs the missing permissions that have caused one of the `errors` in the response.
    pub(crate) fn log_denials(&self, client: &Client, api_key: i16, errors: &[ResponseError]) {
        let missing = mem::take(&mut *lock(&self.0));
        let suffix = match missing.len() {
            MAX_DENIALS_PER_REQUEST => "; the request may lack more than is logged",
            _ => "",
        };
        let denials = missing.into_iter().filter(|permission| errors.contains(&permission.error));
        for MissingPermission { operation, resource, error } in denials {
            let event = AuditEvent {
                actor: to_actor(client.identity()),
                operation: api_name(api_key),
                resource,
                details: format!("requires {operation:?}{suffix}"),
                outcome: error_name(error),
            };
            if lock(&LIMITER).admit(&event.actor, &event, RateLimit::Strict) {
                log_event!(Level::INFO, "authorization", &event, "authorization denied");
            }
        }
    }
}

/// An admin change in progress. If it is dropped, it is logged with an unknown outcome: a client
/// that disconnects cancels its request, but not a write that has been proposed.
#[derive(Debug, Default)]
#[must_use = "the change is logged with an unknown outcome unless it is finished"]
pub(crate) struct AuditedChange {
    /// `None` if there is nothing to log.
    event: Option<Box<AuditEvent>>,
    rate_limit: Option<RateLimit>,
}

impl AuditedChange {
    /// Starts a change. Call this before its write is proposed.
    pub(crate) fn start(
        client: &Client,
        api_key: i16,
        resource: impl Display,
        details: impl Display,
    ) -> Self {
        let event = AuditEvent {
            actor: to_actor(client.identity()),
            operation: api_name(api_key),
            resource: to_field(resource),
            details: truncate(details, MAX_DETAILS_BYTES),
            outcome: "UNKNOWN".into(),
        };
        Self { event: Some(Box::new(event)), rate_limit: None }
    }

    /// Logs nothing if `is_dry_run`.
    pub(crate) fn unless(mut self, is_dry_run: bool) -> Self {
        self.event.take_if(|_| is_dry_run);
        self
    }

    /// Logs nothing, because nothing was attempted.
    pub(crate) fn cancel(mut self) {
        self.event = None;
    }

    /// Limits the event even if the change succeeds.
    pub(crate) fn with_rate_limit(mut self, limit: Option<RateLimit>) -> Self {
        self.rate_limit = limit;
        self
    }

    /// Logs the change with its Kafka error code, which is 0 for success.
    pub(crate) fn finish(mut self, error_code: i16) {
        use ResponseError::{
            ClusterAuthorizationFailed, CoordinatorNotAvailable, GroupAuthorizationFailed,
            RequestTimedOut, TopicAuthorizationFailed,
        };
        let Some(event) = &mut self.event else { return };
        match ResponseError::try_from_code(error_code) {
            None => event.outcome = "SUCCESS".into(),
            // The outcome stays unknown, because the write may still be applied.
            Some(RequestTimedOut | CoordinatorNotAvailable) => {}
            Some(
                ClusterAuthorizationFailed | GroupAuthorizationFailed | TopicAuthorizationFailed,
            ) => {
                self.event = None; // The request is logged as a denial instead.
            }
            Some(error) => {
                event.outcome = error_name(error);
                self.rate_limit = Some(RateLimit::Strict);
            }
        }
    }
}

impl Drop for AuditedChange {
    fn drop(&mut self) {
        let Some(event) = self.event.as_deref() else { return };
        if self.rate_limit.is_none_or(|limit| lock(&LIMITER).admit(&event.actor, event, limit)) {
            log_event!(Level::INFO, "change", event, "admin change");
        }
    }
}

/// The events of the current window. A client that fails in a loop hides neither its own other
/// events nor those of other clients.
#[derive(Debug, Default)]
struct RateLimiter {
    clients: HashMap<Actor, ClientWindow>,
    /// The events of the clients beyond [`MAX_CLIENTS`].
    untracked_events: u64,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct ClientWindow {
    /// How often each event was logged, by its hash.
    repeats: HashMap<u64, u32>,
    /// How many events were logged under each limit.
    totals: HashMap<RateLimit, u32>,
    suppressed: u64,
}

impl RateLimiter {
    /// Counts an event, and returns whether to log it.
    fn admit(&mut self, actor: &Actor, event: &AuditEvent, limit: RateLimit) -> bool {
        if self.clients.len() >= MAX_CLIENTS && !self.clients.contains_key(actor) {
            self.untracked_events += 1;
            return false;
        }
        let client = self.clients.entry(actor.clone()).or_default();
        let hash = self.hasher.hash_one(event);
        let total = client.totals.entry(limit).or_default();
        let is_admitted = *total < limit.max_events()
            && client.repeats.get(&hash).is_none_or(|count| *count < limit.max_repeats());
        if is_admitted {
            *total += 1;
            *client.repeats.entry(hash).or_default() += 1;
        } else {
            client.suppressed += 1;
        }
        is_admitted
    }

    /// Returns the number of suppressed events of each client that has any.
    fn into_suppressed(self) -> impl Iterator<Item = (Actor, u64)> {
        let clients = self.clients.into_iter().map(|(actor, client)| (actor, client.suppressed));
        let others = (Actor { principal: "*".into(), host: "*".into() }, self.untracked_events);
        clients.chain([others]).filter(|(_, count)| *count > 0)
    }
}

/// Logs how many events were suppressed, and starts a new window.
pub fn report_suppressed() {
    let window = mem::take(&mut *lock(&LIMITER));
    for (Actor { principal, host }, count) in window.into_suppressed() {
        let audit = "suppressed";
        event!(
            target: AUDIT_TARGET,
            Level::INFO,
            audit,
            principal,
            host,
            count,
            "audit events suppressed"
        );
    }
}

/// Calls [`report_suppressed`] once a minute.
pub async fn report_suppressed_periodically() {
    loop {
        tokio::time::sleep(WINDOW).await;
        report_suppressed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many events of one client are admitted, each for one of the resources.
    fn admitted(
        limiter: &mut RateLimiter,
        user: usize,
        resources: impl Iterator<Item = u32>,
    ) -> usize {
        let event = |resource: u32| AuditEvent {
            actor: Actor { principal: user.to_string(), host: String::new() },
            resource: resource.to_string(),
            ..AuditEvent::default()
        };
        resources
            .map(event)
            .filter(|event| limiter.admit(&event.actor, event, RateLimit::Strict))
            .count()
    }

    #[test]
    fn flood_is_counted_and_hides_no_other_event() {
        let mut limiter = RateLimiter::default();
        assert_eq!(admitted(&mut limiter, 0, std::iter::repeat_n(0, 1_000)), 5);
        assert_eq!(admitted(&mut limiter, 0, 1..1_001), 45);
        let others = (1..120).map(|user| admitted(&mut limiter, user, 0..1));
        assert_eq!(others.sum::<usize>(), 99);
        let suppressed = limiter.into_suppressed().map(|(actor, count)| (actor.principal, count));
        assert_eq!(suppressed.collect::<Vec<_>>(), [("0".into(), 1_950), ("*".into(), 20)]);
    }

    #[test]
    fn generous_limit_is_finite() {
        let event = AuditEvent::default();
        let mut limiter = RateLimiter::default();
        let admitted =
            (0..2_000).filter(|_| limiter.admit(&event.actor, &event, RateLimit::Generous));
        assert_eq!(admitted.count(), 1_000);
    }

    #[test]
    fn long_fields_are_truncated() {
        assert_eq!(
            to_field(format_args!("x{}", "é".repeat(900))),
            format!("x{}…", "é".repeat(499))
        );
        assert_eq!(list(["x".repeat(5_000), "y".into()]), "x".repeat(300) + "…, y");
        let cut = list(std::iter::repeat_n("12345678", 1_000));
        assert!(cut.len() < MAX_DETAILS_BYTES && cut.ends_with("12345678 and 659 more"), "{cut}");
    }
}
