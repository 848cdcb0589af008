//! The highest offsets that clients have observed.

use crate::history::{Action, KeyId, Offset};

/// For each key, the highest offset known to exist and the highest offset polled, or -1 if there is
/// none.
#[derive(Debug, Default)]
pub(super) struct HighestOffsets(Vec<(Offset, Offset)>);

impl HighestOffsets {
    /// Records the offsets that an operation observed.
    pub(super) fn observe(&mut self, action: &Action) {
        match action {
            Action::Send { key, offset: Some(offset), .. } => self.update_max(*key, *offset, -1),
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
        if self.0.len() <= index {
            self.0.resize(index + 1, (-1, -1));
        }
        let highest = &mut self.0[index];
        *highest = (highest.0.max(observed), highest.1.max(polled));
    }

    /// Returns the highest known offset of each key.
    pub(super) fn highest_known(&self) -> impl Iterator<Item = (KeyId, Offset)> {
        (0..).zip(&self.0).map(|(key, (observed, _))| (key, *observed))
    }

    /// Returns the keys with messages that no client has polled.
    pub(super) fn keys_with_unpolled_messages(&self) -> impl Iterator<Item = KeyId> {
        (0..).zip(&self.0).filter(|(_, (observed, polled))| observed > polled).map(|(key, _)| key)
    }
}
