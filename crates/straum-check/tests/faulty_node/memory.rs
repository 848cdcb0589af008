//! In-memory document storage.

use std::collections::BTreeMap;

use serde_json::Value;

use super::task::DocumentJob;

/// An in-memory map from names to documents.
#[derive(Default)]
pub(crate) struct MemoryStore {
    documents: BTreeMap<String, Value>,
}

impl MemoryStore {
    /// Runs a job on its document.
    pub(crate) fn run_job(&mut self, job: &mut DocumentJob) {
        let name = job.document_name();
        if let Some(document) = self.documents.get_mut(&name) {
            job.run(document);
            return;
        }
        let mut document = Value::Null;
        if job.run(&mut document) {
            self.documents.insert(name, document);
        }
    }
}
