//! Controllers without I/O: each computes the writes that bring its objects to the desired state.

#[cfg(test)]
mod fake_cluster;

// Controllers. The compiler warns about those that are not registered in `registry`.
mod attach_detach;
mod certificate_signing_request;
mod crd_finalizer;
mod cron_job;
mod daemon_set;
mod deployment;
mod disruption;
mod endpoint;
mod endpoint_slice;
mod ephemeral_volume;
mod garbage_collector;
mod gateway;
mod horizontal_pod_autoscaler;
mod job;
mod load_balancer;
mod local_storage_class;
mod local_volume;
mod namespace;
mod node_ipam;
mod node_lifecycle;
mod persistent_volume;
mod pod_certificate_cleaner;
mod pod_gc;
mod pv_protection;
mod pvc_protection;
mod replica_set;
mod replication_controller;
mod resource_quota;
mod root_ca;
mod service_account;
mod stale_disruption;
mod stateful_set;
mod taint_eviction;
mod ttl_after_finished;
mod vac_protection;
mod volume_snapshot;

// What they have in common.
mod address_pool;
mod blocker;
mod cidr_set;
mod controller_ref;
mod controller_revision;
mod custom_resource;
mod in_use_protection;
mod int_or_percent;
mod merge_patch;
mod node;
mod plan_execution;
mod pod;
mod selector;
mod service_endpoints;
mod snapshot_kinds;

pub mod api_resources;
pub mod attempt;
pub mod cache;
pub mod controller;
pub mod manager;
pub mod metadata;
pub mod plan;
pub mod registry;
pub mod settings;
pub mod watches;
pub mod write;
