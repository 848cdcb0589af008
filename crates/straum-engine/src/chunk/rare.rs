//! A vector that is mostly empty, and takes 8 bytes then instead of 24: a million logs have three million of them.

use std::ops::{Deref, DerefMut};

/// A vector behind an allocation of its own. It is read as a slice.
#[derive(Clone, Debug)]
#[expect(clippy::box_collection, reason = "a `Vec` alone takes 24 bytes while it is empty")]
pub(crate) struct RareVec<T>(Option<Box<Vec<T>>>);

impl<T> RareVec<T> {
    pub(crate) fn push(&mut self, item: T) {
        self.0.get_or_insert_default().push(item);
    }

    /// Removes the first `count` items, and gives their memory back.
    pub(crate) fn remove_first(&mut self, count: usize) {
        if let Some(items) = &mut self.0 {
            items.drain(..count);
            items.shrink_to(2 * items.len());
        }
        self.0.take_if(|items| items.is_empty());
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.0.iter_mut().for_each(|items| items.shrink_to_fit());
    }
}

impl<T> Default for RareVec<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Deref for RareVec<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl<T> DerefMut for RareVec<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        self.0.as_deref_mut().map_or(&mut [], Vec::as_mut_slice)
    }
}
