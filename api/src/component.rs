//! Rules of Kubernetes that several components need, such as which taints a pod tolerates. Kubernetes' own counterpart
//! is `k8s.io/component-helpers`.
//!
//! The rules take plain structs. Adapters create these from API objects: [`json`] from `serde_json` values, and
//! `api_typed::component` from the types of `k8s-openapi`.

pub mod certificate_request;
pub mod condition;
pub mod container_options;
pub mod cron_job;
pub mod devices;
pub mod disruption;
pub mod host_ports;
pub mod idle;
pub mod json;
pub mod node_affinity;
pub mod node_labels;
pub mod nvidia;
pub mod platform;
pub mod pod_references;
pub mod pod_security;
pub mod pod_status;
pub mod qos;
pub mod resources;
pub mod revision;
pub mod service_cidr;
pub mod shared_claims;
pub mod storage;
pub mod taints;
pub mod token_secret;
