//! The catalog: the values in registers of the journal, which describe topics, brokers and the cluster.

pub mod access;
pub mod acls;
pub mod clients;
pub mod config_defs;
pub mod configs;
pub mod credentials;
pub mod nodes;
pub mod patterns;
pub mod registers;
pub mod rules;
pub mod secret;
pub mod security_protocol;
pub mod shards;
pub mod topics;
