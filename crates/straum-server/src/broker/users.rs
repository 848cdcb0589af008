//! Users, whose credentials are registers of the journal.

use straum::{Command, Engine, Outcome, Refused, RegisterVersion};

use crate::broker::Broker;
use crate::metadata::credentials::{Credential, Scram, register};
use crate::metadata::registers::{CommandSink, USER_PREFIX, USERS};

impl Broker {
    /// Whether a user has a credential.
    pub fn has_user(&self, user: &str) -> bool {
        !self.credential_versions(user).is_empty()
    }

    /// The versions of a user's credentials. They are others when somebody else has the name.
    pub fn credential_versions(&self, user: &str) -> Vec<RegisterVersion> {
        let found = Scram::ALL.iter().filter_map(|it| self.journal.register(&register(*it, user)));
        found.map(|(version, _)| version).collect()
    }

    /// The names of all users, some of them twice.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        let all = self.journal.registers(USER_PREFIX);
        all.filter_map(|(name, ..)| Some(name[USER_PREFIX.len()..].split_once('/')?.1))
    }

    /// Makes the first users of a journal. `made` gets whether that has taken effect: it does so once for a journal, so that who is
    /// removed stays so.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed, and `made` is not called.
    pub fn make_first_users(
        &mut self,
        users: &[(String, Credential)],
        made: impl FnOnce(bool) + Send + 'static,
    ) -> Result<(), Refused> {
        if self.journal.register(USERS).is_some() {
            made(false);
            return Ok(());
        }
        let set = |name, value| Command::Set { name, value: Some(value), if_version: None };
        let registers: Vec<_> = users
            .iter()
            .map(|(user, credential)| (register(credential.scram, user), credential.stored()))
            .collect();
        let users = registers.iter().map(|(name, value)| set(name, value));
        let commands: Vec<_> = [set(USERS, b"")].into_iter().chain(users).collect();
        self.journal.submit(&[(USERS, 0)], &commands, |_: &Engine, outcomes| {
            made(!outcomes.iter().any(|outcome| matches!(outcome, Outcome::Conflict(_))));
        })
    }

    /// Gives users credentials, or takes them away. Who has none left is disconnected.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn change_users(
        &mut self,
        changes: &[(Scram, &str, Option<Credential>)],
    ) -> Result<(), Refused> {
        if changes.is_empty() {
            return Ok(());
        }
        let registers: Vec<_> = changes
            .iter()
            .map(|(scram, user, new)| {
                (register(*scram, user), new.as_ref().map(Credential::stored))
            })
            .collect();
        let set = registers.iter().map(|(name, value)| {
            let value = value.as_deref();
            Command::Set { name, value, if_version: None }
        });
        self.journal.change(&set.collect::<Vec<_>>())?;
        self.users_changed.send_replace(());
        Ok(())
    }
}
