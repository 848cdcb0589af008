//! Changes of topics, consumer groups and committed offsets on their way into a shared journal. A broker gathers them and sends
//! them together. They take effect only if no other broker has changed the same since. Registers tell by their versions: one for
//! topics, and one for each shard of groups.

use std::collections::BTreeMap;

use straum::shared::{AppliedChanges, Request};
use straum::{COPIES, Command, Engine, Outcome, Refused, RegisterVersion};

use crate::metadata::registers::{CONFIGS, TOPIC_PREFIX, TOPICS};
use crate::metadata::shards::Shard;

/// The outcome of changes that were sent at the same time. Those of groups, and all others, have no effect if another broker has changed
/// the same before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangesOutcome {
    /// Whether the changes of groups have taken effect.
    pub groups: bool,
    /// Whether all others have.
    pub others: bool,
}

/// Whether commands are about consumer groups, or about who coordinates them.
pub(super) fn are_of_groups(commands: &[Command<'_>]) -> bool {
    commands.iter().any(|command| match command {
        Command::Set { name, .. } if Shard::of_register(name).is_some() => true,
        command => matches!(Scope::of(command), Some(Scope::Groups(_))),
    })
}

/// A part of the journal that only one broker can change at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Topics,
    Groups(Shard),
}

impl Scope {
    fn all() -> impl Iterator<Item = Self> {
        Shard::all().map(Self::Groups).chain([Self::Topics])
    }

    /// The register whose version changes with the scope.
    fn register(self) -> &'static str {
        match self {
            Self::Topics => TOPICS,
            Self::Groups(shard) => shard.register(),
        }
    }

    fn of_register(name: &str) -> Option<Self> {
        if name == TOPICS { Some(Self::Topics) } else { Shard::of_register(name).map(Self::Groups) }
    }

    fn of(command: &Command<'_>) -> Option<Self> {
        match command {
            Command::Drop { log } if log.contains(COPIES) => None, // The engine keeps those that a log has.
            Command::Drop { .. } | Command::Cut { .. } | Command::Compact { .. } => {
                Some(Self::Topics)
            }
            Command::Commit { group, .. }
            | Command::Uncommit { group, .. }
            | Command::Expire { group, .. } => Some(Self::Groups(Shard::of(group))),
            Command::Set { name, .. } if *name == CONFIGS || name.starts_with(TOPIC_PREFIX) => {
                Some(Self::Topics)
            }
            // Shards change hands under a condition of their own: whoever is too late loses nothing else.
            Command::Set { name, .. } => Shard::of_groups_register(name).map(Self::Groups),
            _ => None,
        }
    }
}

/// The versions of the registers on which changes rest, of all scopes that they touch.
type Versions = BTreeMap<Scope, RegisterVersion>;

/// Changes that are, or will be, sent together.
#[derive(Clone, Debug, Default)]
pub(super) struct Gathered {
    pub(super) request: Request,
    summary: Summary,
}

/// The facts about changes that are known before they take effect.
#[derive(Clone, Debug, Default)]
struct Summary {
    versions: Versions,
    changes_topics: bool,
    /// Whether responses may tell of them already: the topics or groups in this broker's memory have changed.
    are_visible: bool,
}

impl Gathered {
    /// The registers whose versions must not have changed.
    pub(super) fn conditions(&self) -> Vec<(&'static str, RegisterVersion)> {
        self.summary.versions.iter().map(|(scope, version)| (scope.register(), *version)).collect()
    }
}

/// The version of a scope's register.
fn known(engine: &Engine, scope: Scope) -> RegisterVersion {
    engine.register(scope.register()).map_or(0, |(version, _)| version)
}

/// Changes of one kind that have not taken effect yet.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The changes that will be sent next.
    next: Gathered,
    /// The changes that were sent, with their token.
    in_flight: Option<(u64, Summary)>,
    /// The number of commands so far.
    count: u64,
    /// The versions that this broker has applied.
    known: Versions,
    /// Whether those that were sent last have taken effect.
    outcome: Option<bool>,
}

impl Changes {
    /// Bases the next changes on the state of the engine.
    pub(super) fn rest_on(&mut self, engine: &Engine) {
        self.known = Scope::all().map(|scope| (scope, known(engine, scope))).collect();
    }

    /// Bases the next changes on what the engine has applied.
    pub(super) fn follow(&mut self, applied: &AppliedChanges, engine: &Engine) {
        let scopes = applied.registers.iter().filter_map(|name| Scope::of_register(name));
        self.known.extend(scopes.map(|scope| (scope, known(engine, scope))));
    }

    /// Adds all commands to the changes that are sent next, or none.
    pub(super) fn gather(&mut self, commands: &[Command<'_>]) -> Result<(), Refused> {
        let mut request = Request::default();
        commands.iter().try_for_each(|command| request.push(command))?;
        self.next.request.append(&request);
        self.count += commands.len() as u64;
        for command in commands {
            let scope = Scope::of(command);
            if let Some(scope) = scope {
                let version = self.version(scope);
                self.next.summary.versions.entry(scope).or_insert(version);
            }
            let keeps_topics = matches!(command, Command::Cut { .. } | Command::Compact { .. });
            self.next.summary.changes_topics |= scope == Some(Scope::Topics) && !keeps_topics;
            self.next.summary.are_visible |=
                scope.is_some() && matches!(command, Command::Set { .. });
        }
        Ok(())
    }

    /// The version on which a change rests now. While changes are in flight, it is the version before them, and
    /// [`decided`](Self::decided) replaces it.
    fn version(&self, scope: Scope) -> RegisterVersion {
        let in_flight = self.in_flight.as_ref();
        let in_flight = in_flight.and_then(|(_, changes)| changes.versions.get(&scope));
        in_flight.or_else(|| self.known.get(&scope)).copied().unwrap_or(0)
    }

    /// Takes the gathered changes, if there are any.
    pub(super) fn close(&mut self) -> Result<Option<Gathered>, Refused> {
        if self.next.request.is_empty() {
            return Ok(None);
        }
        let mut gathered = std::mem::take(&mut self.next);
        if gathered.summary.changes_topics {
            // As the last command, so that the last outcome has the new version of the register.
            let touch = Command::Set { name: TOPICS, value: Some(b""), if_version: None };
            gathered.request.push(&touch)?;
        }
        Ok(Some(gathered))
    }

    pub(super) fn sent(&mut self, token: u64, gathered: &Gathered) {
        self.in_flight = Some((token, gathered.summary.clone()));
    }

    /// Notes that the changes could not be sent.
    pub(super) fn refused(&mut self) {
        self.outcome = Some(false);
    }

    /// Whether changes with this token are in flight.
    pub(super) fn have_sent(&self, token: u64) -> bool {
        self.in_flight.as_ref().is_some_and(|(its, _)| *its == token)
    }

    pub(super) fn are_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Takes the outcomes of the changes in flight. Changes that were gathered meanwhile rest on them.
    pub(super) fn decided(&mut self, outcomes: &[Outcome]) {
        let Some((_, changes)) = self.in_flight.take() else { return };
        let conditions = &outcomes[..changes.versions.len().min(outcomes.len())];
        if conditions.iter().any(|outcome| matches!(outcome, Outcome::Conflict(_))) {
            self.outcome = Some(false);
            return;
        }
        self.outcome = Some(true);
        if let (true, Some(Outcome::Set(version))) = (changes.changes_topics, outcomes.last())
            && let Some(rests_on) = self.next.summary.versions.get_mut(&Scope::Topics)
        {
            *rests_on = *version;
        }
    }

    /// The number of commands that were gathered since the start.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Whether responses may tell of changes that have not taken effect yet.
    pub(super) fn are_visible(&self) -> bool {
        self.next.summary.are_visible
            || self.in_flight.as_ref().is_some_and(|(_, changes)| changes.are_visible)
    }

    pub(super) fn take_outcome(&mut self) -> Option<bool> {
        self.outcome.take()
    }

    pub(super) fn forget(&mut self) {
        self.next = Gathered::default();
    }
}
