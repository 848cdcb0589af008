//! `lin-kv`: a linearizable key-value store.

use std::collections::HashMap;

use super::json::{CanonicalKey, JsonValue};
use super::request::{Evaluation, KvOperation, ServiceReply};

#[derive(Debug, Default)]
pub(super) struct LinearizableStore {
    values: HashMap<CanonicalKey, JsonValue>,
}

impl LinearizableStore {
    pub(super) fn apply(&mut self, key: CanonicalKey, operation: &KvOperation) -> ServiceReply {
        let Evaluation { reply, written } = operation.evaluate(self.values.get(&key));
        if let Some(value) = written {
            self.values.insert(key, value);
        }
        reply
    }
}
