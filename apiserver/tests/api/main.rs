//! Tests of the API server over the network, with TLS, a store and a simulated node agent.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "helpers of tests"
)]

mod agent;
mod aggregation;
mod audit;
mod authentication;
mod bootstrap_reconcile;
mod cluster;
mod flow_control;
mod heartbeats;
mod joining;
mod kubectl;
mod limits;
mod oidc;
mod port_forward;
mod proxy;
mod quotas;
mod registry;
mod relay_client;
mod security;
mod shared_watches;
mod streams;
mod support;
mod upgrades;
mod versions;
mod watches;
mod webhooks;
