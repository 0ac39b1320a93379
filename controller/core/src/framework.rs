//! The base of all controllers: cache, watches, plans and their execution.
//!
//! 1. A change of an object enters the [`cache`].
//! 2. The [`watches`] of each controller map the change to *keys*, which the [`manager`] queues.
//! 3. The [`controller`] reconciles a key: it reads the cache and returns a [`plan`], without I/O.
//!    Where a stale cache would be dangerous, it first asks for *live reads* from the API server.
//! 4. An [`attempt`] turns the plan into requests, and puts the responses into the cache.
//!
//! The framework does not depend on any particular controller.

pub mod api_resources;
pub mod attempt;
pub mod cache;
pub mod controller;
pub mod heartbeats;
pub mod manager;
pub mod plan;
pub mod pod_backoff;
pub mod settings;
pub mod watches;
pub mod write;

pub(crate) mod merge_patch;
pub(crate) mod node;
pub(crate) mod plan_execution;
pub(crate) mod pod;
pub(crate) mod selector;
pub(crate) mod time;
