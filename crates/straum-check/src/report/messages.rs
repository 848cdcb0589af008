//! The table of messages exchanged between nodes and services during an operation.

use super::FinishedRun;
use super::formatting::{format_duration, format_timestamp, truncate};
use super::html::escape;
use crate::history::Operation;
use crate::network::{Address, TracedMessage};

/// Maximum number of messages shown per operation.
const MAX_MESSAGES: usize = 20;

/// Maximum length of a message body, in characters.
const MAX_BODY_CHARS: usize = 300;

/// Renders the messages that each operation's node exchanged while it ran, or nothing if there are
/// none.
pub(super) fn render_server_messages<'a>(
    run: &FinishedRun<'_>,
    operations: impl Iterator<Item = &'a Operation>,
) -> String {
    let mut indexes: Vec<usize> = operations
        .flat_map(|operation| messages_during(run, operation).take(MAX_MESSAGES))
        .collect();
    indexes.sort_unstable();
    indexes.dedup();
    if indexes.is_empty() {
        return String::new();
    }
    let rows: String = indexes.into_iter().map(|index| render_row(&run.trace[index])).collect();
    format!(
        "<details open><summary>Server messages during these operations</summary>\
         <div class=\"scroll\"><table class=\"evidence\">\
         <thead><tr><th>sent</th><th>latency</th><th>route</th>\
         <th>message</th></tr></thead><tbody>{rows}</tbody></table></div></details>"
    )
}

fn messages_during(run: &FinishedRun<'_>, operation: &Operation) -> impl Iterator<Item = usize> {
    let from = run.trace.partition_point(|message| message.sent_ns < operation.invoked_ns);
    let until = operation.completed_ns;
    let node = Address::Node(operation.node);
    let concurrent = run.trace[from..].iter().take_while(move |message| message.sent_ns <= until);
    let relevant = (from..).zip(concurrent).filter(move |(_, TracedMessage { envelope, .. })| {
        let endpoints = [envelope.src, envelope.dest];
        endpoints.contains(&node) && !endpoints.iter().any(|end| matches!(end, Address::Client(_)))
    });
    relevant.map(|(index, _)| index)
}

fn render_row(message: &TracedMessage) -> String {
    let TracedMessage { sent_ns, received_ns, envelope } = message;
    let elapsed = received_ns.map_or("lost".to_owned(), |at| format_duration(at - sent_ns));
    format!(
        "<tr><td>{}</td><td>{elapsed}</td><td>{} → {}</td><td><code>{}</code></td></tr>",
        format_timestamp(*sent_ns),
        envelope.src,
        envelope.dest,
        escape(&truncate(&envelope.body, MAX_BODY_CHARS))
    )
}
