//! Decisions of rolling upgrades (ADR 050).
//!
//! `orlop upgrade` stores a [`Rollout`](api::Rollout). Each host reports its progress, and gets an instruction in
//! return. [`rollout`] decides for the cluster, and [`host`] for one host.

pub mod api;
pub mod gzip;
pub mod host;
pub mod rollout;
