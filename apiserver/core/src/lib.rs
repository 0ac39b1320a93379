//! Plans API requests: turns a snapshot, a request and a user into a transaction or a response.
//!
//! [`plan_request`] makes all decisions. The server authenticates the user, takes a snapshot with
//! the [`ParsedRequest::required_consistency`], calls [`plan_request`] and executes the plan. If a
//! compare of the transaction fails, it calls [`plan_request`] again on a newer snapshot.

mod admission;
pub mod aggregator;
mod allocations;
pub mod audit;
mod audit_annotations;
pub mod authn;
mod authorizer;
pub mod authz;
pub mod bootstrap;
pub mod cluster_state;
pub mod config;
pub mod crd_conversion;
mod crd_names;
pub mod denials;
mod discovery;
pub mod fencing;
pub mod flow_control;
pub mod freshness;
pub mod heartbeats;
pub mod history_copies;
pub mod id_generator;
mod json_edit;
pub mod json_scan;
mod json_write;
pub mod jwt;
pub mod keyring;
pub mod logins;
pub mod node_keys;
pub mod node_names;
pub mod node_peer;
mod object;
pub mod overlay_hosts;
mod plan;
pub mod plan_types;
pub mod pod_identity;
pub mod request;
mod request_context;
mod resource_ops;
pub mod response;
pub mod restored_cluster;
pub mod revocation;
pub mod served_resource;
pub mod server_nodes;
mod service_allocator;
pub mod service_endpoints;
pub mod storage_keys;
pub mod subresources;
mod system_objects;
mod unstored_resources;
pub mod user;
mod verbs;
pub mod webhook_calls;

pub use admission::contended_key;
pub use cluster_state::{ClusterState, StateIndexes};
pub use config::ApiServerConfig;
pub use id_generator::IdGenerator;
pub use plan::{PlanProgress, plan_request, resume_request};
pub use plan_types::connect_plan::ConnectPlan;
pub use plan_types::deletion_batch::{DeletedObjects, DeletionBatch, DeletionCursor};
pub use plan_types::watch_events::WatchPlan;
pub use plan_types::{CommitPlan, CommitResponse, RequestPlan, ResponseTemplate};
pub use request::{Consistency, ParsedRequest, RequestInfo};
pub use response::{BodyChunk, BodyChunks, Response, errors};
pub use user::User;
pub use webhook_calls::{WebhookCalls, WebhookResponses};
