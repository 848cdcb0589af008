//! The highest offsets that clients have observed.

use crate::history::{Action, KeyId, Offset};

/// The offset that stands for no message. It is below every valid offset.
const NO_OFFSET: Offset = -1;

#[derive(Debug, Default)]
pub(super) struct HighestOffsets {
    by_key: Vec<KeyOffsets>,
}

#[derive(Clone, Copy, Debug)]
struct KeyOffsets {
    /// The highest offset known to exist.
    known: Offset,
    /// The highest offset that a poll returned.
    polled: Offset,
}

impl HighestOffsets {
    /// Records the offsets that an operation observed.
    pub(super) fn observe(&mut self, action: &Action) {
        match action {
            Action::Send { key, offset: Some(offset), .. } => {
                self.update_max(*key, *offset, NO_OFFSET);
            }
            Action::Poll { messages, .. } => {
                for (key, messages) in messages {
                    if let Some(last) = messages.iter().map(|(offset, _)| *offset).max() {
                        self.update_max(*key, last, last);
                    }
                }
            }
            _ => {}
        }
    }

    fn update_max(&mut self, key: KeyId, observed: Offset, polled: Offset) {
        let index = key as usize;
        if self.by_key.len() <= index {
            self.by_key.resize(index + 1, KeyOffsets { known: NO_OFFSET, polled: NO_OFFSET });
        }
        let highest = &mut self.by_key[index];
        highest.known = highest.known.max(observed);
        highest.polled = highest.polled.max(polled);
    }

    /// Returns the highest known offset of each key.
    pub(super) fn highest_known(&self) -> impl Iterator<Item = (KeyId, Offset)> {
        (0..).zip(&self.by_key).map(|(key, highest)| (key, highest.known))
    }

    /// Returns the keys with messages that no client has polled.
    pub(super) fn keys_with_unpolled_messages(&self) -> impl Iterator<Item = KeyId> {
        (0..)
            .zip(&self.by_key)
            .filter(|(_, highest)| highest.known > highest.polled)
            .map(|(key, _)| key)
    }
}
