//! What all controllers are built on: cache, watches, plans and their execution. It knows no controller.

pub mod api_resources;
pub mod attempt;
pub mod cache;
pub mod controller;
pub mod heartbeats;
pub mod manager;
pub mod plan;
pub mod settings;
pub mod watches;
pub mod write;

pub(crate) mod merge_patch;
pub(crate) mod node;
pub(crate) mod plan_execution;
pub(crate) mod pod;
pub(crate) mod selector;
pub(crate) mod time;
