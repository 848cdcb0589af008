//! `straum outbox`. Unlike the other admin commands, it also connects to an application's database.

use std::io::{self, Write};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use straum_client::Client;
use straum_protocol::status::{LastClaim, OutboxContents, OutboxStatus};
use straum_storage::cluster_storage::UrlError;
use straum_storage::postgres::config::PostgresConfig;
use straum_storage::postgres::outbox::{Outbox, OutboxError, installation_script};

use super::output::{Output, Table, count, or_none};
use super::{Action, AdminError, Result};

pub(in crate::cli) const MANUAL: &str = "\
Examples:
  # Create the outbox in the application's database, check it, and start a broker that relays it
  straum outbox install postgres://owner@localhost/shop
  straum doctor --outbox postgres://relay@localhost/shop
  straum serve --outbox postgres://relay@localhost/shop

  # The application then produces within its transactions
  psql shop -c \"SELECT outbox.produce('orders', key => '42', value => 'paid')\"

  # Show the backlog and the failures, as the brokers see them or from the database
  straum outbox status
  straum outbox status postgres://relay@localhost/shop

A URL has the format of `serve --outbox`. The connection options are those of the brokers, which
only `adopt`, and `status` without a URL, connect to.

Exit codes:
  0  Success. With `status`, the outbox can still have a backlog or failed rows
  1  A statement failed, or a broker has a problem with the outbox
  2  Usage error
  3  The database or a broker is unreachable
  4  Authentication or authorization failed
  5  The outbox is not installed, or no broker relays one";

/// The age of the oldest row from which an outbox is behind, in seconds.
const LATE_SECONDS: f64 = 60.0;

#[derive(Debug, clap::Subcommand)]
pub enum OutboxAction {
    /// Create the outbox's schema in a database, unless it exists.
    Install {
        /// The database, with the role that will own the outbox. Add ?schema=NAME for another
        /// schema than `outbox`.
        url: String,
    },

    /// Print the SQL that `install` runs, for a migration tool.
    Sql {
        /// The name of the schema.
        #[arg(long, value_name = "NAME", default_value = "outbox")]
        schema: String,
    },

    /// Show the backlog, the age of its oldest row, and the failed rows.
    Status {
        /// The database. Without it, the brokers report what they have seen in the last seconds.
        url: Option<String>,
    },

    /// Bind the outbox to the cluster at --bootstrap-server, after a move or a restore.
    ///
    /// An outbox belongs to the first cluster that relays it, so that a copy of that cluster cannot
    /// take its rows. Stop the previous cluster before you run this command.
    Adopt {
        /// The database.
        url: String,
    },
}

impl Action for OutboxAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::Install { url } => install(&parse_url(&url)?, output).await,
            Self::Sql { schema } => {
                let config = PostgresConfig::parse_outbox(&format!("postgres://?schema={schema}"));
                let config = config.map_err(|error| AdminError::Usage(error.to_string()))?;
                Ok(io::stdout().write_all(installation_script(&config).as_bytes())?)
            }
            Self::Status { url: Some(url) } => {
                let outbox = open(&parse_url(&url)?)?;
                let contents = Some(outbox.read_contents().await?);
                print_status(
                    &OutboxStatus { database: outbox.to_string(), problem: None, contents },
                    output,
                )
            }
            Self::Status { url: None } => {
                let status = ask_brokers(client, output).await?;
                print_status(&status, output)
            }
            Self::Adopt { url } => adopt(&open(&parse_url(&url)?)?, client, output).await,
        }
    }
}

fn parse_url(url: &str) -> Result<PostgresConfig> {
    let config = PostgresConfig::parse_outbox(url);
    config.map_err(|error| AdminError::Usage(UrlError::from(error).to_string()))
}

fn open(config: &PostgresConfig) -> Result<Outbox> {
    Outbox::new(config).map_err(|error| AdminError::Usage(error.to_string()))
}

async fn install(config: &PostgresConfig, output: &Output) -> Result {
    let outbox = open(config)?;
    let is_created = outbox.install().await.map_err(OutboxError::from)?;
    let json = json!({ "database": outbox.to_string(), "is_created": is_created });
    if !is_created {
        outbox.check().await?;
        return output.report(&json, [format!("The outbox is already installed in {outbox}.")]);
    }
    let schema = config.schema();
    let sentences = [
        format!("Installed the outbox in {outbox}. Roles other than its owner need these grants:"),
        format!("  GRANT USAGE ON SCHEMA {schema} TO app, relay;"),
        format!("  GRANT EXECUTE ON FUNCTION {schema}.produce, {schema}.produce_bytes TO app;"),
        format!("  GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {schema} TO relay;"),
    ];
    output.report(&json, sentences)
}

/// Reports the problem of each broker. Returns one broker's status, with rows if there is such.
async fn ask_brokers(client: &Client, output: &mut Output) -> Result<OutboxStatus> {
    let note = "Without a broker, pass the outbox's URL";
    let cluster = client.describe_cluster().await;
    let brokers = cluster.map_err(|error| AdminError::from(error).with_note(note))?.brokers;
    let results = join_all(brokers.iter().map(|broker| client.describe_status(broker))).await;
    let mut statuses = Vec::new();
    for (broker, result) in brokers.iter().zip(results) {
        let Some(status) = output.or_fail(result) else { continue };
        if status.health.journal_id.is_none() {
            output.fail(hidden_status_error());
        }
        let Some(outbox) = status.health.outbox else { continue };
        if let Some(problem) = &outbox.problem {
            output.fail(AdminError::Failed(format!("broker {}: {problem}", broker.id)));
        }
        statuses.push(outbox);
    }
    let status = statuses.into_iter().min_by_key(|status| status.contents.is_none());
    let missing = "no broker reports an outbox; start them with --outbox, or pass the outbox's URL";
    status.ok_or(AdminError::NotFound(missing.into()))
}

fn hidden_status_error() -> AdminError {
    let reason = "a broker does not report its status; that needs Straum 0.3 or later, working \
                  storage, and the Describe permission on the cluster";
    AdminError::Failed(reason.into())
}

async fn adopt(outbox: &Outbox, client: &Client, output: &Output) -> Result {
    let cluster = client.describe_cluster().await?;
    let broker = cluster.brokers.first().ok_or_else(hidden_status_error)?;
    let journal_id = client.describe_status(broker).await?.health.journal_id;
    let journal_id = journal_id.ok_or_else(hidden_status_error)?;
    let last_claim = outbox.read_contents().await?.last_claim;
    outbox.adopt(&journal_id).await?;

    let adopted =
        format!("The outbox in {outbox} now belongs to the cluster at {}.", broker.address);
    let loss = last_claim.map(|claim| {
        format!(
            "It was last relayed {} ago. If the cluster is from a backup older than that, the records \
             published since that backup are lost.",
            format_age(claim.seconds_ago)
        )
    });
    let json = json!({
        "database": outbox.to_string(),
        "cluster_id": cluster.id,
        "last_claim": last_claim,
    });
    output.report(&json, [adopted].into_iter().chain(loss))
}

fn format_age(seconds: f64) -> String {
    let age = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    humantime::format_duration(Duration::from_secs(age.as_secs())).to_string()
}

fn print_status(status: &OutboxStatus, output: &Output) -> Result {
    let mut table = Table::default();
    table.row(&[&"Database", &status.database]);
    if let Some(contents) = &status.contents {
        let describe = |LastClaim { broker_id, seconds_ago }| {
            format!("{} ago, by broker {broker_id}", format_age(seconds_ago))
        };
        table.row(&[&"Backlog", &count(contents.backlog_rows, "row")]);
        table.row(&[&"Oldest row", &or_none(contents.oldest_row_seconds.map(format_age))]);
        table.row(&[&"Last relayed", &or_none(contents.last_claim.map(describe))]);
        table.row(&[&"Failed", &count(contents.failed_rows, "row")]);
        if !contents.failures.is_empty() {
            let mut failures = Table::new(["TOPIC", "ROWS", "REASON"]);
            for group in &contents.failures {
                failures.row(&[&group.topic, &group.rows, &group.reason]);
            }
            table.append(&failures);
        }
    }
    output.print(status, &table)
}

/// Returns what needs an operator's attention among the rows of an outbox.
pub(in crate::cli) fn list_warnings(contents: &OutboxContents) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(seconds) = contents.oldest_row_seconds.filter(|seconds| *seconds > LATE_SECONDS) {
        let backlog = count(contents.backlog_rows, "row");
        warnings.push(format!("the outbox is {} behind, with {backlog}", format_age(seconds)));
    }
    if contents.failed_rows > 0 {
        let failed = count(contents.failed_rows, "failed row");
        warnings.push(format!("the outbox has {failed}; `straum outbox status` says why"));
    }
    warnings
}
