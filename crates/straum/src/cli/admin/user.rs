//! `straum user`: manages the users that authenticate with SCRAM or PLAIN.

use std::io;

use serde_json::{Value, json};
use straum_client::Client;
use straum_client::users::User;
use straum_protocol::secret::Secret;
use zeroize::Zeroizing;

use super::output::{Output, Table, comma_separated, is_interactive};
use super::{Action, AdminError, Confirmation, Result, values};
use crate::cli::client_options::{prompt_for_password, read_password_file};

pub(in crate::cli) const EXAMPLES: &str = "
  # The password is prompted for, or read from stdin or a file
  head -c 24 /dev/urandom | base64 > bob.password
  straum user create bob --password-file bob.password

  straum user list
  straum user set-password bob < bob.password
  straum user delete bob --yes
";

/// The subcommands of `straum user`.
#[derive(Debug, clap::Subcommand)]
pub enum UserAction {
    /// List the users.
    List,

    /// Create a user for SCRAM-SHA-256 and SCRAM-SHA-512. Grant permissions with `straum acl`.
    Create(PasswordArgs),

    /// Change a user's password.
    #[command(alias = "alter")]
    SetPassword(PasswordArgs),

    /// Delete a user. ACLs and quotas that name the user remain.
    Delete {
        /// The user.
        #[arg(value_parser = values::username)]
        user: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The arguments of the subcommands that set a password.
#[derive(Debug, clap::Args)]
pub struct PasswordArgs {
    /// The user.
    #[arg(value_parser = values::username)]
    user: String,

    /// A file with the new password. Without it, the password is prompted for, or read from stdin.
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
}

impl PasswordArgs {
    fn read_password(&self) -> Result<Secret> {
        if let Some(path) = &self.password_file {
            return Ok(read_password_file(path)?);
        }
        if !is_interactive() {
            let mut line = Zeroizing::new(String::new());
            io::stdin().read_line(&mut line)?;
            return Ok(line.trim_end_matches(['\r', '\n']).as_bytes().into());
        }
        let password = prompt_for_password(&format!("New password for {}: ", self.user))?;
        if *password != *prompt_for_password("Repeat the password: ")? {
            return Err(AdminError::Failed("the passwords differ".into()));
        }
        Ok(password)
    }
}

fn mechanism_names(user: &User) -> Vec<&'static str> {
    user.mechanisms.iter().map(|mechanism| mechanism.name()).collect()
}

fn to_json(user: &User) -> Value {
    json!({ "user": user.name, "mechanisms": mechanism_names(user) })
}

impl Action for UserAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        let (user, verb) = match self {
            Self::List => return list(client, output).await,
            Self::Create(args) => {
                (client.create_user(&args.user, &args.read_password()?).await?, "Created")
            }
            Self::SetPassword(args) => {
                let user = client.describe_user(&args.user).await?;
                client.set_password(&user, &args.read_password()?).await?;
                (user, "Changed the password of")
            }
            Self::Delete { user, confirmation } => {
                let user = client.describe_user(&user).await?;
                confirmation.ask(&Table::default(), &format!("Delete user {:?}?", user.name))?;
                client.delete_user(&user).await?;
                (user, "Deleted")
            }
        };
        output.report(&to_json(&user), [format!("{verb} user {:?}.", user.name)])
    }
}

async fn list(client: &Client, output: &Output) -> Result {
    let users = client.list_users().await?;
    let mut table = Table::new(["USER", "MECHANISMS"]);
    for user in &users {
        table.row(&[&user.name, &comma_separated(mechanism_names(user))]);
    }
    output.print(&users.iter().map(to_json).collect::<Vec<_>>(), &table)
}
