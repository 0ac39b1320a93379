//! Controllers of nodes, namespaces, devices, quotas and certificates, and the garbage collectors.

pub mod certificate_signing_request;
pub mod crd_finalizer;
pub mod device_taint_eviction;
pub mod garbage_collector;
pub mod namespace;
pub mod node_lifecycle;
pub mod pod_certificate_cleaner;
pub mod pod_gc;
pub mod pod_resource_claims;
pub mod preview;
pub mod resource_claim;
pub mod resource_quota;
pub mod root_ca;
pub mod service_account;
pub mod service_account_token;
pub mod taint_eviction;
