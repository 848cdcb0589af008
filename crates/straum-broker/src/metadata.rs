//! Cluster metadata: topics, configs, ACLs, users, quotas and shard owners. It is stored in the
//! journal's registers, and read through the immutable [`MetadataImage`](image::MetadataImage).

pub mod acls;
pub mod batch_limit;
pub mod client_quotas;
pub mod clients;
pub mod cluster_name;
pub mod cluster_version;
pub mod config_defs;
pub mod configs;
pub mod credentials;
pub mod group_configs;
pub mod image;
pub(crate) mod leader_epoch;
pub mod nodes;
pub(crate) mod patterns;
pub mod registers;
pub mod security_protocol;
pub mod shards;
pub mod topics;
