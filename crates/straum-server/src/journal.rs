//! The journal of a broker: its own, or one that it shares with other brokers. Both are read as an engine, and changed through the
//! same functions.

pub mod changes;
pub mod handshake;
pub mod links;
pub mod shared;
pub mod tls;

use std::ops::Deref;

use straum::{
    Append, Command, Engine, Flush, GrownLogs, JournalFailure, Now, Outcome, Refused,
    RegisterVersion,
};

use crate::metadata::registers::CommandSink;
use shared::SharedJournal;

/// The journal of a broker.
#[derive(Debug)]
pub enum Journal {
    /// A journal of its own.
    Own(Box<Engine>),
    /// A journal that it shares.
    Shared(Box<SharedJournal>),
}

impl Deref for Journal {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        match self {
            Self::Own(engine) => engine,
            Self::Shared(journal) => journal.engine(),
        }
    }
}

impl From<Engine> for Journal {
    fn from(engine: Engine) -> Self {
        Self::Own(Box::new(engine))
    }
}

impl CommandSink for Journal {
    fn change(&mut self, commands: &[Command<'_>]) -> Result<(), Refused> {
        match self {
            Self::Own(engine) => engine.change(commands),
            Self::Shared(journal) => journal.change(commands),
        }
    }
}

impl Journal {
    /// Appends a record, and gives the outcome to `decided`: in a shared journal when the record is durable, else at once.
    ///
    /// # Errors
    /// [`Refused`]. Nothing is appended, and `decided` is not called.
    pub fn append(
        &mut self,
        append: Append<'_>,
        decided: impl FnOnce(&Engine, Outcome) + Send + 'static,
    ) -> Result<(), Refused> {
        match self {
            Self::Own(engine) => {
                let outcome = engine.apply(&Command::Append(append))?;
                decided(engine, outcome);
                Ok(())
            }
            Self::Shared(journal) => {
                journal.submit(&[], &[Command::Append(append)], |engine, outcomes| {
                    if let [outcome] = outcomes {
                        decided(engine, *outcome);
                    }
                })
            }
        }
    }

    /// Carries out commands together, if the registers have these versions, and gives their outcomes to `decided`: in a shared journal
    /// when they are durable, else at once. If a register has another version, the outcomes are [`Outcome::Conflict`].
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed, and `decided` is not called.
    pub fn submit(
        &mut self,
        conditions: &[(&'static str, RegisterVersion)],
        commands: &[Command<'_>],
        decided: impl FnOnce(&Engine, &[Outcome]) + Send + 'static,
    ) -> Result<(), Refused> {
        match self {
            Self::Own(engine) => {
                let mut outcomes = Vec::with_capacity(commands.len());
                engine.apply_all(commands, |outcome| outcomes.push(outcome))?;
                decided(engine, &outcomes);
                Ok(())
            }
            Self::Shared(journal) => journal.submit(conditions, commands, decided),
        }
    }

    /// Carries out a command. In a shared journal it takes effect later. Then the outcome holds only if no other broker changes the
    /// same before: else the client gets no response, and asks again.
    ///
    /// # Errors
    /// [`Refused`]. Nothing has changed.
    pub fn apply(&mut self, command: &Command<'_>) -> Result<Outcome, Refused> {
        match self {
            Self::Own(engine) => engine.apply(command),
            Self::Shared(journal) => {
                journal.change(std::slice::from_ref(command))?;
                Ok(journal.expected_outcome(command))
            }
        }
    }

    /// The shared journal, if this is one.
    pub fn shared(&mut self) -> Option<&mut SharedJournal> {
        match self {
            Self::Own(_) => None,
            Self::Shared(journal) => Some(journal),
        }
    }

    /// Whether other brokers change the journal, too.
    pub fn is_shared(&self) -> bool {
        matches!(self, Self::Shared(_))
    }

    fn own(&mut self) -> Option<&mut Engine> {
        match self {
            Self::Own(engine) => Some(engine),
            Self::Shared(_) => None,
        }
    }

    /// Sets the time of the changes to come.
    pub fn set_time(&mut self, now: Now) {
        match self {
            Self::Own(engine) => engine.set_time(now),
            Self::Shared(journal) => journal.set_time(now),
        }
    }

    /// [`Engine::begin_sync`]. A shared journal syncs by itself.
    ///
    /// # Errors
    /// The errors of the engine.
    pub fn begin_sync(&mut self) -> Result<Option<Flush>, JournalFailure> {
        self.own().map_or(Ok(None), Engine::begin_sync)
    }

    /// [`Engine::finish_sync`]. A shared journal syncs by itself.
    ///
    /// # Errors
    /// The errors of the engine.
    pub fn finish_sync(&mut self, now: Now) -> Result<Option<GrownLogs<'_>>, JournalFailure> {
        self.own().map(|engine| engine.finish_sync(now)).transpose()
    }

    /// [`Engine::work`]. A shared journal has [`SharedJournal::rewrite_segments`].
    ///
    /// # Errors
    /// The errors of the engine.
    pub fn work(&mut self) -> Result<(), JournalFailure> {
        self.own().map_or(Ok(()), Engine::work)
    }

    /// [`Engine::remarks`].
    pub fn remarks(&mut self) -> Vec<String> {
        self.own().map(Engine::remarks).unwrap_or_default()
    }

    /// The time until a shared journal needs [`SharedJournal::advance`], in milliseconds.
    pub fn wakes_in_ms(&self) -> Option<u64> {
        match self {
            Self::Own(_) => None,
            Self::Shared(journal) => journal.wakes_in_ms(),
        }
    }
}
