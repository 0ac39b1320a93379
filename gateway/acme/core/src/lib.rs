//! Decides which certificates to order from ACME issuers (RFC 8555), and when
//! (docs/adr/019-acme.md).
//!
//! A [`Source`](source::Source), which is an Ingress or a Gateway, names an
//! [`Issuer`](issuer::Issuer) in an annotation. Each of its TLS Secrets becomes a
//! [`Request`](request::Request). [`plan`](plan::plan) returns the requests to order now. What
//! happens to an order is kept in a [`Record`](record::Record), which tenants cannot change.

pub mod dns;
pub mod issuer;
pub mod plan;
pub mod record;
pub mod request;
pub mod source;
pub mod storage;
pub mod tls_secret;

mod condition;
