//! Checks that an idempotent producer's messages have no gaps: `sequence-gap`.

use std::collections::HashMap;

use super::findings::AnomalyCollector;
use super::kinds::AnomalyKind;
use super::labels::{HistoryLabels, format_message, format_outcome};
use super::log::{LogMessage, ObservedLog};
use crate::history::{History, KeyId, Outcome};

struct SequencedMessage<'a, 'h> {
    sequence: i32,
    message: &'a LogMessage<'h>,
}

pub(super) fn check<'h>(
    history: &'h History,
    logs: &[ObservedLog<'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    for (key, log) in (0..).zip(logs) {
        let mut by_producer: HashMap<u32, Vec<SequencedMessage<'_, 'h>>> = HashMap::new();
        for message in &log.messages {
            let Some(send) = message.send.map(|send| &history.operations[send]) else { continue };
            if let Some(sequence) = send.sequence {
                let messages = by_producer.entry(send.process).or_default();
                messages.push(SequencedMessage { sequence, message });
            }
        }
        for sent in by_producer.values_mut() {
            sent.sort_unstable_by_key(|message| message.sequence);
            check_gaps(history, key, sent, findings);
        }
    }
}

/// Reports each of a producer's messages that is missing although a later one is present.
fn check_gaps<'h>(
    history: &'h History,
    key: KeyId,
    messages: &[SequencedMessage<'_, 'h>],
    findings: &mut AnomalyCollector<'h>,
) {
    let evidence_of = |message: &LogMessage<'_>| {
        let acknowledged =
            message.send.filter(|&send| history.operations[send].outcome == Outcome::Ok);
        acknowledged.or(message.poll)
    };
    // The last message known to be present, and the last one returned by the final polls, which
    // read everything before it.
    let last = messages.iter().rposition(|sent| evidence_of(sent.message).is_some());
    let last_read =
        messages.iter().rposition(|sent| sent.message.in_final_poll && history.finished);

    for (index, SequencedMessage { message, .. }) in messages.iter().enumerate() {
        let Some(send) = message.send.filter(|_| evidence_of(message).is_none()) else { continue };
        let rejected = matches!(history.operations[send].outcome, Outcome::Fail(_));
        if !rejected && message.record.is_some() {
            continue; // compaction may have removed it
        }
        let later = if rejected { last } else { last_read };
        let Some(later) = later.filter(|later| *later > index) else { continue };
        let later = messages[later].message;
        let Some(observed_by) = evidence_of(later) else { continue };
        findings.add(AnomalyKind::SequenceGap, Some(key), &[send, observed_by], || {
            let labels = HistoryLabels(history);
            format!(
                "{}: {} is missing ({}: {}), but the same producer's later {} is present ({})",
                labels.format_key(key),
                format_message(message.content),
                labels.format_operation(send),
                format_outcome(&history.operations[send].outcome),
                format_message(later.content),
                labels.format_operation(observed_by)
            )
        });
    }
}
