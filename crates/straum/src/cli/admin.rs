//! What the admin commands have in common: their options, errors and exit codes. Each command has a
//! module, and does its work through [`Client`].

pub(super) mod acl;
pub(super) mod cluster;
mod consume;
pub(super) mod group;
pub(super) mod outbox;
mod output;
mod produce;
pub(super) mod quota;
mod record_format;
mod retention;
pub(super) mod topic;
pub(super) mod user;
mod values;

use std::io;
use std::process::ExitCode;

use kafka_protocol::error::ResponseError;
use output::Output;
use straum_client::Client;
use straum_client::error::ClientError;
use straum_storage::postgres::outbox::OutboxError;

use super::client_options::{ClientOptions, OptionsError, bootstrap_servers};

/// The end of each admin command's help.
const REFERENCE: &str = "\
Connection options can also be set in the environment: --bootstrap-server as
STRAUM_BOOTSTRAP_SERVER, --sasl-user as STRAUM_SASL_USER, and so on. STRAUM_SASL_PASSWORD holds the
password.

Exit codes:
  0  Success
  1  The request was rejected, or the confirmation was declined
  2  Usage error, or --yes is missing
  3  A broker is unreachable
  4  Authentication or authorization failed
  5  The topic, group, user, ACL or quota does not exist";

/// The exit codes that [`REFERENCE`] documents.
const EXIT_FAILED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_UNREACHABLE: u8 = 3;
const EXIT_DENIED: u8 = 4;
const EXIT_NOT_FOUND: u8 = 5;

/// Returns the help that follows an admin command's options.
pub(super) fn manual(examples: &str) -> String {
    format!("Examples:\n{}\n\n{REFERENCE}", examples.trim_matches('\n'))
}

/// The arguments of an admin command whose subcommands are `A`.
#[derive(Debug, clap::Args)]
pub struct AdminArgs<A: clap::Subcommand> {
    #[command(subcommand)]
    action: A,

    /// Print JSON instead of text.
    #[arg(long, global = true, display_order = 100)]
    json: bool,

    /// Brokers to connect to first, separated by commas. The default is localhost:9092.
    #[arg(short, long, global = true, value_name = "HOST:PORT", help_heading = "Connection")]
    #[arg(alias = "brokers")]
    bootstrap_server: Option<String>,

    #[command(flatten)]
    options: ClientOptions,
}

/// The option of commands that destroy something.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Confirmation {
    /// Do not ask for confirmation. This is required if stdin is not a terminal.
    #[arg(short, long)]
    yes: bool,
}

/// The reason why an admin command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Outbox(#[from] OutboxError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
    /// An error, with advice or context to print after it.
    #[error("{error}. {note}")]
    WithNote { error: Box<Self>, note: String },
}

type Result<T = ()> = std::result::Result<T, AdminError>;

impl AdminError {
    fn with_note(self, note: impl Into<String>) -> Self {
        Self::WithNote { error: Box::new(self), note: note.into() }
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::Options(_) => EXIT_USAGE,
            Self::Client(ClientError::Unreachable(_)) => EXIT_UNREACHABLE,
            _ if self.has_code(ResponseError::RequestTimedOut) => EXIT_UNREACHABLE,
            Self::Client(ClientError::Authentication(_))
            | Self::Outbox(OutboxError::Privilege(_)) => EXIT_DENIED,
            Self::Client(error) if error.is_denied() => EXIT_DENIED,
            Self::Client(error) if error.is_not_found() => EXIT_NOT_FOUND,
            Self::NotFound(_) | Self::Outbox(OutboxError::NotInstalled) => EXIT_NOT_FOUND,
            Self::Outbox(OutboxError::Postgres(error)) if error.is_transient() => EXIT_UNREACHABLE,
            Self::Outbox(OutboxError::Postgres(error)) if error.is_denial() => EXIT_DENIED,
            Self::WithNote { error, .. } => error.exit_code(),
            Self::Client(_) | Self::Outbox(_) | Self::Io(_) | Self::Failed(_) => EXIT_FAILED,
        }
    }

    /// Returns whether the reader of stdout has exited, as `head` does. That is no failure.
    fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Returns whether a broker has responded with an error that its storage can cause.
    fn blames_storage(&self) -> bool {
        use ResponseError::{CoordinatorNotAvailable, KafkaStorageError, RequestTimedOut};
        let codes = [CoordinatorNotAvailable, KafkaStorageError, RequestTimedOut];
        match self {
            Self::WithNote { error, .. } => error.blames_storage(),
            _ => codes.into_iter().any(|code| self.has_code(code)),
        }
    }

    fn has_code(&self, code: ResponseError) -> bool {
        matches!(self, Self::Client(error) if error.code() == Some(code))
    }
}

/// The subcommands of an admin command.
pub(super) trait Action {
    /// Runs the subcommand. A failure that affects only a part of the work goes to
    /// [`Output::fail`], and the rest continues.
    async fn run(self, client: &Client, output: &mut Output) -> Result;
}

/// Runs an admin command, and returns the exit code of its first failure.
pub(super) fn run<A: Action + clap::Subcommand>(args: AdminArgs<A>) -> ExitCode {
    let mut output = Output::new(args.json);
    let result = args.client().and_then(|client| {
        // The worker receives the next fetch response while this thread prints the last one.
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        let result = runtime.block_on(args.action.run(&client, &mut output));
        let result = result.map_err(|error| runtime.block_on(add_diagnosis(&client, error)));
        if output.blames_storage
            && let Some(diagnosis) = runtime.block_on(client.diagnose())
        {
            output.warn(&diagnosis);
        }
        runtime.shutdown_background(); // A hostname lookup that has timed out may still be running.
        result
    });
    output.finish(result)
}

async fn add_diagnosis(client: &Client, error: AdminError) -> AdminError {
    if error.blames_storage()
        && let Some(diagnosis) = client.diagnose().await
    {
        return error.with_note(format!("Diagnosis: {diagnosis}"));
    }
    error
}

impl<A: clap::Subcommand> AdminArgs<A> {
    fn client(&self) -> Result<Client> {
        let properties = self.options.properties()?;
        let servers = &bootstrap_servers(self.bootstrap_server.as_ref(), &properties);
        let addresses = servers.split(',').map(parse_server).collect::<Result<Vec<_>>>()?;
        let connector = self.options.connector(&properties, servers)?;
        let options = &self.options;
        Ok(Client::with_request_timeout(
            connector,
            &addresses,
            options.timeout,
            options.request_timeout(),
        ))
    }
}

/// Checks a bootstrap address, and strips its protocol.
fn parse_server(server: &str) -> Result<String> {
    let address = server.split_once("://").map_or(server, |(_, address)| address).trim();
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(address.into()),
        _ => Err(AdminError::Usage(format!("the bootstrap server {address:?} is not HOST:PORT"))),
    }
}
