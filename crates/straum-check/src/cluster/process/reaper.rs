//! A watchdog shell that cleans up after the checker exits. It kills every process the checker
//! spawned, including any that left their process group, and unmounts the checker's disks. It waits
//! for end of file on its stdin, which occurs however the checker exits, even on SIGKILL.
//!
//! It finds processes through `/proc`. Where that is missing, as on macOS, only a regular exit
//! cleans up.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};

/// The environment variable that marks every process the checker spawns, and their descendants.
const RUN_ID_ENV_VAR: &str = "STRAUM_CHECK_RUN";

/// The watchdog script. It reads mount points from stdin until the checker exits. `$0` is the
/// marker, as `NAME=value`.
///
/// A forked child holds the pipe open until it has its own environment, so no child is missed. A
/// process has no environment for a moment during `exec`, so the script stops only after three
/// consecutive empty scans.
const SCRIPT: &str = r#"
trap '' HUP INT TERM
while IFS= read -r dir; do set -- "$@" "$dir"; done
empty_scans=0
while [ "$empty_scans" -lt 3 ]; do
  found=$(grep -zlsFxe "$0" /proc/[0-9]*/environ)
  [ -z "$found" ] && empty_scans=$((empty_scans + 1)) || empty_scans=0
  for dir; do fsfreeze -u "$dir"; done
  for process in $found; do process=${process%/environ}; kill -KILL "${process#/proc/}"; done
  sleep 0.05
done
for dir; do fsfreeze -u "$dir"; umount "$dir" || umount -l "$dir"; rmdir "$dir"; done
"#;

static REAPER: LazyLock<io::Result<Reaper>> = LazyLock::new(Reaper::start);

struct Reaper {
    run_id: String,
    shell: Mutex<Child>,
}

impl Reaper {
    fn start() -> io::Result<Self> {
        let run_id = format!("{}-{:x}", std::process::id(), fastrand::u64(..));
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT, &format!("{RUN_ID_ENV_VAR}={run_id}")]).process_group(0);
        let shell = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { run_id, shell: Mutex::new(shell.spawn()?) })
    }

    fn get() -> io::Result<&'static Self> {
        REAPER.as_ref().map_err(|error| {
            io::Error::new(error.kind(), format!("cannot start the cleanup shell (sh): {error}"))
        })
    }
}

/// Marks `command` so that its process is killed when the checker exits.
pub(crate) fn kill_on_exit(command: &mut Command) -> io::Result<&mut Command> {
    Ok(command.env(RUN_ID_ENV_VAR, &Reaper::get()?.run_id))
}

/// Registers a mount point to be unmounted when the checker exits.
pub(crate) fn unmount_on_exit(dir: &Path) -> io::Result<()> {
    let mut shell = Reaper::get()?.shell.lock().unwrap_or_else(PoisonError::into_inner);
    let input = shell.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
    writeln!(input, "{}", dir.display())
}
