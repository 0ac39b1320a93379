//! Protobuf definitions and generated code.

/// Tunnel between agents and servers.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod tunnel;

/// Calls between the members of the store.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod peer;

/// Node service of CSI drivers.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod csi;

/// Device plugins of the kubelet.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod device_plugin;

/// Messages of DRA drivers.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod dra;

pub mod dra_client;

/// Registration of CSI and DRA drivers with the kubelet.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod plugin_registration;

/// Health checks of gRPC, for probes.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
pub mod health;
