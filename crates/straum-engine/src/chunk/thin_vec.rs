//! A vector that takes 8 bytes instead of 24 while it is empty. A million logs hold three million
//! of these, and most are empty.

use std::ops::{Deref, DerefMut};

/// A boxed vector that allocates on first use and dereferences to a slice.
#[derive(Clone, Debug)]
#[expect(clippy::box_collection, reason = "a `Vec` alone takes 24 bytes while it is empty")]
pub(crate) struct ThinVec<T>(Option<Box<Vec<T>>>);

impl<T> ThinVec<T> {
    pub(crate) fn push(&mut self, item: T) {
        self.0.get_or_insert_default().push(item);
    }

    /// Removes the first `count` items and releases their memory.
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

impl<T> Default for ThinVec<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Deref for ThinVec<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }
}

impl<T> DerefMut for ThinVec<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        self.0.as_deref_mut().map_or(&mut [], Vec::as_mut_slice)
    }
}
