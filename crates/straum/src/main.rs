//! The `straum` binary: parses the command line and runs a subcommand.

use std::process::ExitCode;

use straum::cli::Command;

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
    });
    match Command::parse_with_environment(std::env::args_os(), environment) {
        Ok(command) => command.run(),
        Err(error) => error.exit(),
    }
}
