//! What all components need to work with typed API objects: accessors, conditions, finalizers, and the types of custom
//! resources.
//!
//! The types of built-in kinds are those of `k8s-openapi`. Like a core, this crate does no I/O.

mod builtin;

pub mod component;
pub mod condition;
pub mod finalizer;
pub mod json;
pub mod load_balancer;
pub mod local_volume;
pub mod node;
pub mod object;
pub mod pod;
pub mod storage;
pub mod time;
