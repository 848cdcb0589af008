//! The tasks that run without a request: the log cleaner, and the timeouts of transactions and of
//! share groups. Like handlers, they change the state only by proposing write batches.

pub mod cleaner;
pub mod share_groups;
pub mod transactions;
