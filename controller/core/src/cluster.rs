//! Controllers of nodes, namespaces, quotas and certificates, and the garbage collectors.

pub mod certificate_signing_request;
pub mod crd_finalizer;
pub mod garbage_collector;
pub mod namespace;
pub mod node_lifecycle;
pub mod pod_certificate_cleaner;
pub mod pod_gc;
pub mod resource_quota;
pub mod root_ca;
pub mod service_account;
pub mod service_account_token;
pub mod taint_eviction;
