//! The file of `--users`, by which a journal gets its first users.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use straum_engine::WriteBatch;
use zeroize::Zeroizing;

use crate::api::server::Server;
use crate::broker::WriteError;
use crate::metadata::credentials::{self, Credential, Scram};
use crate::metadata::registers::{USERS, set};

/// The bits of a file's mode by which others than its owner can write to it.
const OTHERS_WRITE: u32 = 0o022;

/// Imports the users in a file. A cluster does this only once, so that a deleted user stays deleted.
///
/// # Errors
/// Why the file cannot be used, or the users cannot be written.
pub(super) async fn import(path: &Path, server: &Server) -> Result<(), String> {
    let file = path.display();
    let is_imported = server.broker.read_local(|it| it.engine().register(USERS).is_some());
    if is_imported.await.map_err(|error| error.to_string())? {
        tracing::info!(%file, "ignoring the users file: it was imported before; use kafka-configs");
        return Ok(());
    }
    let mut batch = WriteBatch::from(set(USERS, b""));
    batch.require(USERS, 0);
    for (user, credential) in read(path).map_err(|reason| format!("{file}: {reason}"))? {
        batch.push(&set(&credentials::register(credential.scram, &user), &credential.stored()));
    }
    match server.broker.propose(batch).await {
        Ok(_) => tracing::info!(%file, "imported the users file"),
        Err(WriteError::Conflict) => {} // Another broker has just imported its file.
        Err(error) => return Err(format!("cannot import {file}: {error}")),
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<(String, Credential)>, String> {
    let mode = fs::metadata(path).map_err(|error| error.to_string())?.mode();
    if mode & OTHERS_WRITE != 0 {
        return Err("others can write to it: chmod go-w".into());
    }
    let text = Zeroizing::new(fs::read_to_string(path).map_err(|error| error.to_string())?);
    let mut users = Vec::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.is_empty()) {
        let parts = line
            .split_once(':')
            .filter(|(name, password)| !name.is_empty() && !password.is_empty());
        let (name, password) =
            parts.ok_or_else(|| format!("line {} is no name:password", index + 1))?;
        for scram in Scram::ALL {
            let credential = Credential::of_password(scram, password.as_bytes());
            users.push((name.to_owned(), credential.ok_or("the system has no random bytes")?));
        }
    }
    Ok(users)
}
