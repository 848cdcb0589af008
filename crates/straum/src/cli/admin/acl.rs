//! `straum acl`: lists, creates and deletes ACL bindings.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Value, json};
use straum_client::Client;
use straum_protocol::acl::{
    AccessControlEntry, AclBinding, CLUSTER_RESOURCE_NAME, Operation, PatternType, Permission,
    ResourcePattern, ResourceType, WILDCARD,
};

use super::output::{Output, Table, count};
use super::values::Expected;
use super::{Action, AdminError, Confirmation, Result};

pub(in crate::cli) const EXAMPLES: &str = "
  # Let bob consume the topic fruit in the group shop, and nothing else
  straum acl create --principal bob --consumer --topic fruit --group shop

  # Let carol produce to every topic whose name starts with orders-
  straum acl create --principal carol --producer --topic orders- --prefixed

  straum acl create --principal carol --operation write --topic orders-archive --deny
  straum acl list --principal carol
  straum acl delete --principal carol --yes
  straum acl delete --principal carol --deny --yes
";

/// The subcommands of `straum acl`.
#[derive(Debug, clap::Subcommand)]
pub enum AclAction {
    /// List the ACL bindings that apply to the given principals and resources.
    List(Selection),

    /// Create a binding for each combination of principal, resource, operation and host.
    #[command(alias = "add")]
    Create {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        roles: Roles,
    },

    /// Delete the bindings that match all options exactly. Denials are deleted only with --deny.
    #[command(alias = "remove")]
    Delete {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        roles: Roles,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// The shorthands for the operations that consumers and producers need.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Roles {
    /// Instead of --operation: read, on --topic and --group.
    #[arg(long, conflicts_with_all = ["operation", "deny", "cluster"])]
    consumer: bool,

    /// Instead of --operation: write, on --topic and --transactional-id. It does not allow
    /// creating the topic.
    #[arg(long, conflicts_with_all = ["operation", "deny", "cluster"])]
    producer: bool,
}

impl Roles {
    /// Returns the roles' operations on a type of resource. Reading and writing imply describing.
    fn operations(self, resource: ResourceType) -> impl Iterator<Item = Operation> {
        use ResourceType::{Group, Topic, TransactionalId};
        let reads = self.consumer && matches!(resource, Topic | Group);
        let writes = self.producer && matches!(resource, Topic | TransactionalId);
        reads.then_some(Operation::Read).into_iter().chain(writes.then_some(Operation::Write))
    }

    /// Returns whether no role was passed, or the binding has one of the roles' operations.
    fn matches(self, AclBinding { resources, entry }: &AclBinding) -> bool {
        let is_absent = !self.consumer && !self.producer;
        is_absent || self.operations(resources.resource).any(|other| other == entry.operation)
    }
}

/// The options that describe bindings. Each may be repeated.
#[derive(Debug, clap::Args)]
pub struct Selection {
    /// A principal such as User:bob, or only its name. * is every user.
    #[arg(long, value_name = "NAME", value_parser = parse_principal)]
    principal: Vec<String>,

    /// Operations, separated by commas: read, write, create, delete, alter, describe,
    /// describe-configs, alter-configs, cluster-action, idempotent-write or all.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_operation)]
    operation: Vec<Operation>,

    /// A topic. * is every topic.
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,

    /// A group. * is every group.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,

    /// A transactional id. * is every id.
    #[arg(long, value_name = "ID")]
    transactional_id: Vec<String>,

    /// The cluster.
    #[arg(long)]
    cluster: bool,

    /// The names of topics, groups and transactional ids are prefixes.
    #[arg(long)]
    prefixed: bool,

    /// The client's IP address or subnet. New bindings apply to every host by default.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_host)]
    host: Vec<String>,

    /// The bindings deny their operations. A denial overrides any permission.
    #[arg(long)]
    deny: bool,
}

fn parse_principal(text: &str) -> std::result::Result<String, Expected> {
    match text {
        "" => Err(Expected("a name")),
        _ if text.starts_with("user:") => Err(Expected("User:, in upper case")),
        _ if text.contains(':') => Ok(text.to_owned()),
        _ => Ok(format!("User:{text}")),
    }
}

fn parse_host(text: &str) -> std::result::Result<String, Expected> {
    let is_valid =
        text == WILDCARD || text.parse::<IpAddr>().is_ok() || text.parse::<IpNet>().is_ok();
    is_valid
        .then(|| text.to_owned())
        .ok_or(Expected("an IP address or a subnet; ACLs match no hostnames"))
}

/// Returns whether an option that may be repeated is absent, or has a value that passes a test.
fn admits<T>(values: &[T], test: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(test)
}

/// Returns whether a binding's pattern includes the resources of another pattern.
fn covers(binding: &ResourcePattern, other: &ResourcePattern) -> bool {
    let is_covered = match binding.pattern {
        PatternType::Literal => binding == other || binding.name == WILDCARD,
        PatternType::Prefixed => other.name.starts_with(&binding.name),
    };
    binding.resource == other.resource && is_covered
}

/// Returns the name of a constant in Kafka's protocol, such as `DESCRIBE_CONFIGS`.
fn kafka_name(constant: impl Serialize) -> String {
    json!(constant).as_str().unwrap_or_default().to_owned()
}

fn parse_operation(text: &str) -> std::result::Result<Operation, Expected> {
    let normalize = |name: &str| name.replace(['-', '_'], "").to_uppercase();
    let mut operations = (0..=i8::MAX).filter_map(Operation::from_code);
    let operation =
        operations.find(|operation| normalize(&kafka_name(operation)) == normalize(text));
    operation.ok_or(Expected("an operation, such as read, write or describe-configs"))
}

impl Selection {
    fn resources(&self) -> Vec<ResourcePattern> {
        let pattern = if self.prefixed { PatternType::Prefixed } else { PatternType::Literal };
        let named = [
            (ResourceType::Topic, &self.topic),
            (ResourceType::Group, &self.group),
            (ResourceType::TransactionalId, &self.transactional_id),
        ];
        let named = named.into_iter().flat_map(|(resource, names)| {
            names.iter().map(move |name| ResourcePattern { resource, pattern, name: name.clone() })
        });
        let cluster = self.cluster.then(|| ResourcePattern {
            resource: ResourceType::Cluster,
            pattern: PatternType::Literal,
            name: CLUSTER_RESOURCE_NAME.to_owned(),
        });
        named.chain(cluster).collect()
    }

    /// Returns whether a binding has exactly the values of every option that was passed.
    fn matches(&self, AclBinding { resources, entry }: &AclBinding) -> bool {
        admits(&self.resources(), |pattern| pattern == resources)
            && admits(&self.principal, |principal| *principal == entry.principal)
            && admits(&self.operation, |operation| *operation == entry.operation)
            && admits(&self.host, |host| *host == entry.host)
            && self.deny == (entry.permission == Permission::Deny)
            && (!self.prefixed || resources.pattern == PatternType::Prefixed)
    }

    /// Like [`matches`](Self::matches), but includes denials, wildcards and covering prefixes.
    fn is_affected_by(&self, AclBinding { resources, entry }: &AclBinding) -> bool {
        admits(&self.resources(), |pattern| covers(resources, pattern))
            && admits(&self.principal, |principal| {
                *principal == entry.principal || entry.principal == "User:*"
            })
            && admits(&self.operation, |operation| {
                [*operation, Operation::All].contains(&entry.operation)
            })
            && admits(&self.host, |host| *host == entry.host || entry.host == WILDCARD)
            && (!self.deny || entry.permission == Permission::Deny)
            && (!self.prefixed || resources.pattern == PatternType::Prefixed)
    }

    /// Returns the bindings to create.
    fn expand(&self, roles: Roles) -> Result<Vec<AclBinding>> {
        let usage = |text: &str| Err(AdminError::Usage(text.to_owned()));
        let all_resources = self.resources();
        if self.principal.is_empty() {
            return usage("pass --principal");
        } else if all_resources.is_empty() {
            return usage("pass --topic, --group, --transactional-id or --cluster");
        } else if self.prefixed
            && all_resources.iter().any(|pattern| pattern.name.ends_with(WILDCARD))
        {
            return usage("a prefix is matched literally, so omit the *");
        } else if self.topic.iter().any(|name| name != WILDCARD && name.contains(WILDCARD)) {
            return usage(
                "* is a wildcard only by itself; for a prefix, omit it and pass --prefixed",
            );
        }

        let permission = if self.deny { Permission::Deny } else { Permission::Allow };
        let hosts = if self.host.is_empty() { &[WILDCARD.to_owned()][..] } else { &self.host };
        let mut bindings = Vec::new();
        for resources in all_resources {
            let mut operations = self.operation.clone();
            operations.extend(roles.operations(resources.resource));
            if operations.is_empty() {
                return usage(
                    "pass --operation, or --consumer for topics and groups, or --producer for \
                     topics and transactional ids",
                );
            }
            for principal in &self.principal {
                for host in hosts {
                    for &operation in &operations {
                        let entry = AccessControlEntry {
                            principal: principal.clone(),
                            host: host.clone(),
                            operation,
                            permission,
                        };
                        bindings.push(AclBinding { resources: resources.clone(), entry });
                    }
                }
            }
        }
        Ok(bindings)
    }
}

fn to_table(bindings: &[AclBinding]) -> Table {
    let mut table =
        Table::new(["PRINCIPAL", "PERMISSION", "OPERATION", "RESOURCE", "NAME", "PATTERN", "HOST"]);
    for AclBinding { resources, entry } in bindings {
        table.row(&[
            &entry.principal,
            &kafka_name(entry.permission),
            &kafka_name(entry.operation),
            &kafka_name(resources.resource),
            &resources.name,
            &kafka_name(resources.pattern),
            &entry.host,
        ]);
    }
    table
}

fn to_json(bindings: &[AclBinding]) -> Vec<Value> {
    let objects = bindings.iter().map(|AclBinding { resources, entry }| {
        json!({
            "principal": entry.principal,
            "permission": entry.permission,
            "operation": entry.operation,
            "resource_type": resources.resource,
            "resource_name": resources.name,
            "pattern_type": resources.pattern,
            "host": entry.host,
        })
    });
    objects.collect()
}

impl Action for AclAction {
    async fn run(self, client: &Client, output: &mut Output) -> Result {
        match self {
            Self::List(selection) => {
                let mut bindings = client.list_acls().await?;
                bindings.retain(|binding| selection.is_affected_by(binding));
                warn_unless_enforced(client, output).await;
                output.print(&to_json(&bindings), &to_table(&bindings))
            }
            Self::Create { selection, roles } => {
                let bindings = selection.expand(roles)?;
                client.create_acls(&bindings).await?;
                if roles.consumer && selection.group.is_empty() {
                    output
                        .warn(&"to join a consumer group, the user also needs --consumer --group");
                }
                warn_unless_enforced(client, output).await;
                output.print(&to_json(&bindings), &to_table(&bindings))
            }
            Self::Delete { selection, roles, confirmation } => {
                delete(client, output, &selection, roles, confirmation).await
            }
        }
    }
}

async fn warn_unless_enforced(client: &Client, output: &mut Output) {
    if client.enforces_acls().await == Ok(false) {
        output.warn(&"ACLs have no effect until a broker is started with --acls");
    }
}

async fn delete(
    client: &Client,
    output: &Output,
    selection: &Selection,
    roles: Roles,
    confirmation: Confirmation,
) -> Result {
    if selection.principal.is_empty() && selection.resources().is_empty() {
        return Err(AdminError::Usage("pass --principal or a resource, such as --topic".into()));
    }
    let mut bindings = client.list_acls().await?;
    bindings.retain(|binding| selection.matches(binding) && roles.matches(binding));
    if bindings.is_empty() {
        return Err(AdminError::NotFound(
            "no ACL binding matches exactly; see `straum acl list`".into(),
        ));
    }
    let table = to_table(&bindings);
    let number = count(bindings.len(), "ACL binding");
    confirmation.ask(&table, &format!("Delete {number}?"))?;
    client.delete_acls(&bindings).await?;

    let mut report = Table::default();
    report.row(&[&format!("Deleted {number}:")]);
    report.append(&table);
    output.print(&to_json(&bindings), &report)
}
