//! The program `straum`: settings, diagnostics, signals and exit codes around the broker.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use futures_util::TryFutureExt;
use straum::cli::doctor;
use straum::cli::log_limit::LogLimit;
use straum::cli::settings::Settings;
use straum::cli::start::{Failure, run};
use straum::console::warnings::KeepWarnings;
use straum::metrics::Metrics;
use straum::storage::Store;
use tracing::level_filters::LevelFilter;
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut arguments: Vec<_> = std::env::args_os().collect();
    if arguments.get(1).is_some_and(|command| command == "doctor") {
        return examine(&Doctor::parse_from(arguments.drain(1..)));
    }
    let environment = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
    });
    let settings = match Settings::read(arguments.drain(..), environment) {
        Ok(settings) => settings,
        Err(error) => error.exit(),
    };
    let _flushed_when_dropped = start_log(&settings);
    match run(&settings) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure(code, reason)) => {
            tracing::error!("{reason}");
            ExitCode::from(code)
        }
    }
}

/// Connects to a broker as a client does, and reports what clients are told and whether they can reach it. Or tests
/// whether an object store can be used.
#[derive(Debug, Parser)]
#[command(name = "straum doctor")]
struct Doctor {
    /// The address that clients connect to, or the URL of a store, as for --store.
    #[arg(value_name = "HOST:PORT|URL")]
    address: String,

    /// The settings of a client, as Java's programs have them: a file with security.protocol, sasl.mechanism, sasl.jaas.config,
    /// ssl.truststore.location (as PEM) and so on.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
}

fn examine(doctor: &Doctor) -> ExitCode {
    if doctor.address.contains("://") {
        return examine_store(&doctor.address);
    }
    match doctor::examine(
        &doctor.address,
        doctor.command_config.as_deref(),
        &mut std::io::stdout().lock(),
    ) {
        Ok(true) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn examine_store(url: &str) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let probed = runtime.map_err(|error| error.to_string()).and_then(|runtime| {
        let store = Store::open(url, runtime.handle().clone(), Metrics::default())?;
        let probed = runtime.block_on(store.check_format().and_then(|()| store.probe()));
        probed.map_err(|unfit| unfit.to_string())
    });
    let (report, code) = match probed {
        Ok(()) => (format!("✓ {url} keeps what many brokers rely on"), ExitCode::SUCCESS),
        Err(reason) => (format!("✗ {url} cannot be used: {reason}"), ExitCode::FAILURE),
    };
    writeln!(std::io::stdout(), "{report}").map_or(ExitCode::FAILURE, |()| code)
}

/// Logs to stderr from a thread of its own. If nobody reads fast enough, lines are dropped, and the broker goes on.
fn start_log(settings: &Settings) -> WorkerGuard {
    let level = settings.log_level.parse().unwrap_or(LevelFilter::INFO);
    let (stderr, guard) = tracing_appender::non_blocking(std::io::stderr());
    let log = tracing_subscriber::fmt().with_max_level(level).with_writer(stderr);
    let log = log.with_ansi(std::io::stderr().is_terminal()).log_internal_errors(false);
    let log = log.with_target(false);
    if settings.log_format == "json" {
        log.json().finish().with(KeepWarnings).with(LogLimit::default()).init();
    } else {
        log.finish().with(KeepWarnings).with(LogLimit::default()).init();
    }
    guard
}
