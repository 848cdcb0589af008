//! The file of `--users`, by which a journal gets its first users.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tokio::sync::oneshot;
use zeroize::Zeroizing;

use crate::metadata::credentials::{Credential, Scram};
use crate::metadata::registers::USERS;
use crate::server::Server;

/// The bits of a file's mode by which others than its owner can write to it.
const OTHERS_WRITE: u32 = 0o022;

/// Makes the users in a file, if the journal never had any from one.
///
/// # Errors
/// A sentence that says why the file cannot be used, or the journal does not take the users.
pub(super) async fn make(path: &Path, server: &Server) -> Result<(), String> {
    let stopped = "the broker has ended";
    let file = path.display();
    let has_counted = server.broker.read(|broker| broker.journal.register(USERS).is_some());
    if has_counted.await.map_err(|_| stopped)? {
        tracing::info!(
            "{file} is ignored: it has counted once, and kafka-configs changes users since"
        );
        return Ok(());
    }
    let users = read(path).map_err(|reason| format!("{file}: {reason}"))?;
    let (tell, made) = oneshot::channel();
    let submitted = server.broker.change(move |broker| {
        let tell = |is_made| _ = tell.send(is_made);
        broker.make_first_users(&users, tell).map_err(|refused| refused.to_string())
    });
    submitted.await.map_err(|_| stopped)??;
    if made.await.map_err(|_| stopped)? {
        tracing::info!("the users in {file} are made");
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
