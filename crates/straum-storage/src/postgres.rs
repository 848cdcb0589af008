//! PostgreSQL as the store of journal entries, and optionally of objects.
//!
//! PostgreSQL is linearizable across a failover only if it is used with care.
//! `docs/internals/postgresql.md` numbers the safety rules, and the code refers to them.
//!
//! [`config`] parses the URL, and [`connection`] runs statements on whichever host is the primary.
//! `schema` creates the tables, which `journal`, `objects` and `data_tables` use. [`durability`]
//! reports what a commit survives, and `tuning` which settings slow it down.

pub mod config;
pub mod connection;
pub(super) mod data_tables;
pub mod durability;
pub(super) mod journal;
pub(super) mod objects;
pub(super) mod schema;
mod tuning;

/// Converts a position or a size to a `bigint`. No journal gets near the limit.
fn to_bigint(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
