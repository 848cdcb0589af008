//! The `straum` binary: parses the command line and runs a subcommand.

#[cfg(not(target_env = "musl"))]
use std::alloc::System as Allocator;
use std::process::ExitCode;

use cap::Cap;
#[cfg(target_env = "musl")]
use mimalloc::MiMalloc as Allocator;
use straum::cli::Command;

/// Counts the allocated bytes. It has no limit of its own, since a failed allocation aborts.
#[global_allocator]
static ALLOCATOR: Cap<Allocator> = Cap::new(Allocator, usize::MAX);

fn main() -> ExitCode {
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
    });
    match Command::parse_with_environment(std::env::args_os(), environment) {
        Ok(command) => command.run(|| ALLOCATOR.allocated()),
        Err(error) => error.exit(),
    }
}
