//! `straum quota`: lists, sets and deletes client quotas.

use serde_json::json;
use straum_client::Client;
use straum_client::quotas::{Quota, QuotaEntity};

use super::output::{Output, Table, comma_separated};
use super::values::{self, Expected};
use super::{Action, AdminError, Confirmation, Result};

pub(in crate::cli) const EXAMPLES: &str = "
  # Limit every user, and give bob more
  straum quota set --default-user producer_byte_rate=1MB consumer_byte_rate=2MB
  straum quota set --user bob producer_byte_rate=10MiB

  straum quota list
  straum quota delete --user bob --yes
";

/// The subcommands of `straum quota`.
#[derive(Debug, clap::Subcommand)]
pub enum QuotaAction {
    /// List the quotas.
    List,

    /// Set quotas for a user, a client id, or a combination. Each applies per broker.
    #[command(alias = "alter")]
    Set {
        #[command(flatten)]
        entity: EntityArgs,
        /// The quotas: `producer_byte_rate` and `consumer_byte_rate` in bytes per second, or
        /// `controller_mutation_rate` in partitions per second.
        #[arg(required = true, value_name = "NAME=RATE", value_parser = parse_limit)]
        limits: Vec<(String, f64)>,
    },

    /// Delete the quotas of a user, a client id, or a combination.
    Delete {
        #[command(flatten)]
        entity: EntityArgs,
        /// The quotas to delete. The default is all.
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The options that select the clients of a quota.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct EntityArgs {
    /// A user.
    #[arg(long, value_name = "NAME", conflicts_with = "default_user")]
    #[arg(value_parser = values::username)]
    user: Option<String>,

    /// Each user without a quota of their own.
    #[arg(long)]
    default_user: bool,

    /// A client id.
    #[arg(long, value_name = "ID", conflicts_with = "default_client_id")]
    client_id: Option<String>,

    /// Each client id without a quota of its own.
    #[arg(long)]
    default_client_id: bool,
}

impl EntityArgs {
    fn into_entity(self) -> QuotaEntity {
        let mut entity = QuotaEntity::new();
        if self.user.is_some() || self.default_user {
            entity.insert("user".to_owned(), self.user);
        }
        if self.client_id.is_some() || self.default_client_id {
            entity.insert("client-id".to_owned(), self.client_id);
        }
        entity
    }
}

#[expect(clippy::cast_precision_loss, reason = "Kafka's quotas are floating-point numbers")]
fn parse_limit(text: &str) -> std::result::Result<(String, f64), Expected> {
    let (name, rate) = values::assignment(text)?;
    let rate = rate.parse().ok().or_else(|| Some(parse_size::parse_size(&rate).ok()? as f64));
    Ok((name, rate.ok_or(Expected("a rate such as 500, 10MB or 1GiB"))?))
}

/// Formats an entity, such as `user=bob,client-id=<default>`.
fn format_entity(entity: &QuotaEntity) -> String {
    let parts = entity.iter().rev().map(|(entity_type, name)| {
        format!("{entity_type}={}", name.as_deref().unwrap_or("<default>"))
    });
    parts.collect::<Vec<_>>().join(",")
}

fn to_table(quotas: &[Quota]) -> Table {
    let mut table = Table::new(["ENTITY", "QUOTA", "RATE"]);
    for Quota { entity, limits } in quotas {
        for (name, rate) in limits {
            table.row(&[&format_entity(entity), name, rate]);
        }
    }
    table
}

impl Action for QuotaAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::List => {
                let quotas = client.list_quotas().await?;
                output.print(&quotas, &to_table(&quotas))
            }
            Self::Set { entity, limits } => {
                let changes: Vec<_> =
                    limits.iter().map(|(name, rate)| (name.clone(), Some(*rate))).collect();
                let quota =
                    Quota { entity: entity.into_entity(), limits: limits.into_iter().collect() };
                client.alter_quota(&quota.entity, &changes).await?;
                output.print(&json!(quota), &to_table(&[quota]))
            }
            Self::Delete { entity, names, confirmation } => {
                delete(client, output, entity.into_entity(), &names, confirmation).await
            }
        }
    }
}

async fn delete(
    client: &Client,
    output: &Output,
    entity: QuotaEntity,
    names: &[String],
    confirmation: Confirmation,
) -> Result {
    let existing = client.list_quotas().await?.into_iter().find(|quota| quota.entity == entity);
    let mut limits = existing.map(|quota| quota.limits).unwrap_or_default();
    let owner = format_entity(&entity);
    limits.retain(|name, _| names.is_empty() || names.contains(name));
    if limits.is_empty() {
        return Err(AdminError::NotFound(format!(
            "{owner} has no such quota; see `straum quota list`"
        )));
    }
    let changes: Vec<_> = limits.keys().map(|name| (name.clone(), None)).collect();
    let what = format!("{} of {owner}", comma_separated(limits.keys()));
    confirmation.ask(&Table::default(), &format!("Delete {what}?"))?;
    client.alter_quota(&entity, &changes).await?;
    output.report(&Quota { entity, limits }, [format!("Deleted {what}.")])
}
