//! The output directory of a run: `store/<time>`, with the symlink `store/latest`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};

use crate::args;

/// Random seeds are below this, so that they are easy to type.
const RANDOM_SEED_LIMIT: u64 = 1_000_000;

/// The seed, start time and output settings of a run.
pub(crate) struct RunContext {
    pub(crate) seed: u64,
    /// Start time in RFC 3339 format.
    pub(crate) started_at: String,
    pub(crate) dir: PathBuf,
    /// Whether the results are printed as JSON.
    pub(crate) json: bool,
}

impl RunContext {
    pub(crate) fn new(options: &args::RunOptions) -> Result<Self> {
        let started_at = now_rfc3339();
        let dir = create_output_dir(options.out.as_deref(), &started_at)
            .context("cannot create the output directory")?;
        let seed = options.seed.unwrap_or_else(|| fastrand::u64(..RANDOM_SEED_LIMIT));
        Ok(Self { seed, started_at, dir, json: options.json })
    }
}

/// Creates `out` if it is set, and otherwise a new directory under `store/`.
fn create_output_dir(out: Option<&Path>, started_at: &str) -> io::Result<PathBuf> {
    if let Some(out) = out {
        fs::create_dir_all(out)?;
        return Ok(out.to_owned());
    }
    let store = Path::new("store");
    fs::create_dir_all(store)?;
    let dir = create_timestamped_dir(store, started_at)?;
    replace_symlink(&store.join("latest"), &dir)?;
    Ok(dir)
}

/// Creates a directory named after the start time, with a suffix if another run started in the same
/// second.
fn create_timestamped_dir(store: &Path, started_at: &str) -> io::Result<PathBuf> {
    let name = started_at.replace(':', "");
    for attempt in 1.. {
        let name = if attempt == 1 { name.clone() } else { format!("{name}-{attempt}") };
        let dir = store.join(name);
        match fs::create_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => return result.map(|()| dir),
        }
    }
    Err(io::Error::other("no unused directory name is left"))
}

/// Creates or replaces the symlink `link`, pointing it at a sibling directory.
fn replace_symlink(link: &Path, dir: &Path) -> io::Result<()> {
    match fs::remove_file(link) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let Some(name) = dir.file_name() else { return Ok(()) };
    std::os::unix::fs::symlink(name, link)
}

/// Returns the current Unix time in milliseconds.
pub(crate) fn now_ms() -> Option<u64> {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_millis()).ok()
}

/// Returns the current time, formatted as `2026-01-31T23:59:58Z`.
pub(crate) fn now_rfc3339() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}
