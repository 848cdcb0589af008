//! The broker's integration tests, in a single binary so that it is linked only once.

#![allow(
    clippy::panic,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "tests panic on failure and print diagnostics"
)]

mod admin;
mod admin_commands;
mod api_versions;
mod audit;
mod authentication;
mod authorization;
mod broker_process;
mod checker;
mod cli;
mod client_scenarios;
mod clustered;
mod clustered_authorization;
mod clustered_transactions;
mod common;
mod compaction;
mod compaction_crashes;
mod compaction_lifecycle;
mod compaction_model;
mod configs;
mod connection_limits;
mod console;
mod container_image;
mod directories;
mod docs;
mod faulty_broker;
mod faulty_store;
mod fetch;
mod group_configs;
mod group_scenarios;
mod groups;
mod harmless_requests;
mod hostile_clients;
mod injected_bugs;
mod known_broker_bugs;
mod large_produce;
mod large_responses;
mod list_offsets;
mod logs;
mod malformed_requests;
mod memory_budget;
mod metrics;
mod oauth;
mod object_storage;
mod peer_connections;
mod process;
mod quotas;
mod real_postgres;
mod record_validation;
mod releases;
mod request_log;
mod sasl_ssl;
mod share_groups;
mod simulated;
mod state_limits;
mod storage_command;
mod storage_requests;
mod test_broker;
mod tls;
mod topic_durability;
mod transactions;
mod transcripts;
mod worst_case;
mod write_path;
