//! Controllers that run and scale pods, and limit their disruption.

pub mod app;
pub mod auto_rollback;
pub mod cron_job;
pub mod daemon_set;
pub mod deployment;
pub mod disruption;
pub mod horizontal_pod_autoscaler;
pub mod job;
pub mod replica_set;
pub mod replication_controller;
pub mod stale_disruption;
pub mod stateful_set;
pub mod ttl_after_finished;

// Helpers that several of these controllers use.
mod blocker;
mod controller_ref;
mod controller_revision;
mod int_or_percent;
mod quota_wait;
mod release_health;

#[cfg(test)]
mod tests;
