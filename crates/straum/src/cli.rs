//! The parts of the program `straum` around its broker: settings, start and diagnosis.

pub mod config_options;
pub mod doctor;
mod listeners;
pub mod log_limit;
mod oauth_keys;
pub mod settings;
pub mod start;
mod trust;
mod users;
