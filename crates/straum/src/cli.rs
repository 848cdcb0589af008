//! The command line of the `straum` binary. Each subcommand has a module.

mod admin;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod allocator;
mod client_auth;
mod client_options;
mod config_options;
mod doctor;
mod error;
mod json_record;
mod jwks;
mod listeners;
mod logging;
mod serve;
mod settings;
mod signals;
mod storage;
mod time;
mod users;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use admin::{AdminArgs, acl, cluster, group, manual, outbox, quota, topic, user};
use clap::{CommandFactory, FromArgMatches, Parser};
use clap_complete::Shell;
pub use doctor::DoctorArgs;
pub use settings::Settings;
pub use storage::StorageArgs;

const EXAMPLES: &str = "\
Examples:
  # Start a broker on localhost:9092 that stores its data in ./straum-data
  straum serve

  # In another terminal, check that clients can use it
  straum doctor localhost:9092

  # Create a topic, and list all topics
  straum topic create events
  straum topic list

Run `straum <COMMAND> --help` for the options of a command.";

const COMPLETIONS_EXAMPLES: &str = "\
Examples:
  # Write a script to source from ~/.bashrc
  straum completions bash > straum.bash";

/// A Kafka-compatible broker that acknowledges a write only after it is durable.
#[derive(Debug, Parser)]
#[command(name = "straum", version, after_help = EXAMPLES, max_term_width = 100)]
pub enum Command {
    /// Run a broker, either standalone on a local disk or clustered on PostgreSQL or object
    /// storage.
    Serve(Box<Settings>),

    /// Manage topics, and produce and consume records.
    #[command(after_help = manual(topic::EXAMPLES))]
    Topic(AdminArgs<topic::TopicAction>),

    /// Show consumer groups and their lag, and reset their offsets.
    #[command(after_help = manual(group::EXAMPLES))]
    Group(AdminArgs<group::GroupAction>),

    /// Manage users and their passwords.
    #[command(after_help = manual(user::EXAMPLES))]
    User(AdminArgs<user::UserAction>),

    /// Manage access control lists (ACLs).
    #[command(after_help = manual(acl::EXAMPLES))]
    Acl(AdminArgs<acl::AclAction>),

    /// Manage client quotas.
    #[command(after_help = manual(quota::EXAMPLES))]
    Quota(AdminArgs<quota::QuotaAction>),

    /// Show the brokers, and manage their configs.
    #[command(after_help = manual(cluster::EXAMPLES))]
    Cluster(AdminArgs<cluster::ClusterAction>),

    /// Install, inspect or adopt an outbox, through which PostgreSQL transactions produce records.
    #[command(after_help = outbox::MANUAL)]
    Outbox(AdminArgs<outbox::OutboxAction>),

    /// Diagnose a client's connection to a broker, or check a cluster's storage or an outbox.
    Doctor(DoctorArgs),

    /// Back up, restore, move, verify or repair a data directory or a cluster's storage.
    Storage(StorageArgs),

    /// Print a shell completion script to stdout.
    #[command(after_help = COMPLETIONS_EXAMPLES)]
    Completions {
        /// The shell to generate the script for.
        shell: Shell,
    },
}

impl Command {
    /// Parses a command line, including the binary's name. Options of `serve` that it omits are
    /// taken from the environment, and then from the configuration file.
    ///
    /// # Errors
    /// A usage error, or the text that `--help` or `--version` requested.
    pub fn parse_with_environment(
        arguments: impl IntoIterator<Item = OsString>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, clap::Error> {
        let arguments: Vec<_> = arguments.into_iter().collect();
        Self::parse_unredacted(arguments.clone(), environment)
            .map_err(|error| redact(error, &arguments))
    }

    fn parse_unredacted(
        mut arguments: Vec<OsString>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, clap::Error> {
        // The command line alone may be incomplete, so only the second pass reports errors.
        let explicit = Self::command().ignore_errors(true).try_get_matches_from(&arguments)?;
        if let Some(("serve", explicit)) = explicit.subcommand() {
            let implicit = settings::env_and_file_arguments(explicit, environment)?;
            arguments.extend(implicit.into_iter().map(OsString::from));
        }
        let matches = Self::command().try_get_matches_from(arguments)?;
        if let Some(("serve", matches)) = matches.subcommand() {
            settings::validate(matches)?;
        }
        Self::from_arg_matches(&matches)
    }

    /// Runs the subcommand to completion, and returns the exit code that its help documents.
    /// `heap_bytes` returns the allocated memory of the process.
    pub fn run(self, heap_bytes: fn() -> usize) -> ExitCode {
        let succeeded = match self {
            Self::Serve(settings) => return serve::run(&settings, heap_bytes),
            Self::Storage(args) => return storage::run(&args),
            Self::Topic(args) => return admin::run(args),
            Self::Group(args) => return admin::run(args),
            Self::User(args) => return admin::run(args),
            Self::Acl(args) => return admin::run(args),
            Self::Quota(args) => return admin::run(args),
            Self::Cluster(args) => return admin::run(args),
            Self::Outbox(args) => return admin::run(args),
            Self::Doctor(args) => doctor::run(&args, &mut io::stdout().lock()),
            Self::Completions { shell } => {
                // `generate` panics on a write error, such as a closed pipe.
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Self::command(), "straum", &mut script);
                io::stdout().write_all(&script).is_ok()
            }
        };
        if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Replaces a URL that may contain a password, if a usage error quotes it from the arguments.
fn redact(error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let text = error.to_string();
    let values = arguments.iter().filter_map(|argument| argument.to_str());
    let mut secrets = values.filter(|value| value.contains('@') || value.contains("password="));
    match secrets.find(|secret| secret.contains(':') && text.contains(secret)) {
        Some(secret) if error.use_stderr() => {
            let redacted = text.replace(secret, "<URL>");
            clap::Error::raw(error.kind(), redacted.trim_start_matches("error: "))
        }
        _ => error,
    }
}
