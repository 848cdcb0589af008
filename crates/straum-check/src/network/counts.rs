//! Counts messages by endpoint and by type.

use super::{Address, Envelope, MessageCounts, body_type};

/// The maximum number of message types counted separately. It bounds memory use if a node invents a
/// new type for every message.
const MAX_MESSAGE_TYPES: usize = 256;

impl MessageCounts {
    /// Counts a message.
    pub(super) fn record(&mut self, envelope: &Envelope) {
        self.all += 1;
        if is_between_servers(envelope) {
            self.servers += 1;
        } else {
            self.clients += 1;
        }
        self.record_type(body_type(&envelope.body).unwrap_or("(no type)"));
    }

    fn record_type(&mut self, kind: &str) {
        if let Some(count) = self.by_kind.get_mut(kind) {
            *count += 1;
        } else {
            let kind = if self.by_kind.len() < MAX_MESSAGE_TYPES { kind } else { "(others)" };
            *self.by_kind.entry(kind.to_owned()).or_default() += 1;
        }
    }
}

/// Returns whether neither endpoint of a message is a client.
pub(super) fn is_between_servers(envelope: &Envelope) -> bool {
    !matches!(envelope.src, Address::Client(_)) && !matches!(envelope.dest, Address::Client(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_by_endpoint_and_type() {
        let mut counts = MessageCounts::default();
        for (src, dest, body) in [
            (Address::Client(1), Address::Node(0), r#"{"type":"send"}"#),
            (Address::Node(0), Address::Node(1), r#"{"type":"sync"}"#),
            (Address::Node(1), Address::Node(0), r#"{"type":"sync"}"#),
            (Address::Node(0), Address::Client(1), r#"{"kind":"send_ok"}"#),
        ] {
            counts.record(&Envelope { src, dest, body: body.into(), incarnation: 0 });
        }
        assert_eq!((counts.all, counts.clients, counts.servers), (4, 2, 2));
        let kinds: Vec<_> = counts.by_kind.iter().map(|(kind, count)| (&**kind, *count)).collect();
        assert_eq!(kinds, [("(no type)", 1), ("send", 1), ("sync", 2)]);
    }

    #[test]
    fn excess_types_share_one_counter() {
        let mut counts = MessageCounts::default();
        (0..2 * MAX_MESSAGE_TYPES).for_each(|number| counts.record_type(&number.to_string()));
        assert_eq!(counts.by_kind.len(), MAX_MESSAGE_TYPES + 1);
        assert_eq!(counts.by_kind["(others)"], MAX_MESSAGE_TYPES as u64);
    }
}
