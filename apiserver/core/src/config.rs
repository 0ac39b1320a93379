//! Settings of the API server.

use std::net::{IpAddr, Ipv4Addr};

use api::component::taints::DEFAULT_TOLERATION_SECONDS;
use api::rbac::ComponentRole;
use ipnet::Ipv4Net;

use crate::jwt::SigningKey;

/// Settings of the API server. They are the same on every member.
#[derive(Clone, Debug)]
pub struct ApiServerConfig {
    /// The range of service IPs.
    pub service_cidr: Ipv4Net,
    /// First and last node port.
    pub node_ports: (u16, u16),
    /// Networks that Services may use in `spec.externalIPs`.
    pub allowed_external_ips: Vec<Ipv4Net>,
    /// `tolerationSeconds` for pods without a toleration of the taint `node.kubernetes.io/not-ready`.
    pub default_not_ready_toleration_seconds: i64,
    /// `tolerationSeconds` for pods without a toleration of the taint `node.kubernetes.io/unreachable`.
    pub default_unreachable_toleration_seconds: i64,
    /// The DNS domain of the cluster.
    pub cluster_domain: String,
    /// `iss` claim of service account tokens, and their default audience.
    pub issuer: String,
    /// Audiences of tokens that the API server accepts. Must not be empty.
    pub audiences: Vec<String>,
    /// Keys for service account tokens. The first one signs, all of them verify.
    pub signing_keys: Vec<SigningKey>,
    /// Addresses and ports at which clients inside the cluster reach the API server (endpoints of
    /// `default/kubernetes`).
    pub advertise: Vec<(IpAddr, u16)>,
    /// Kubernetes version that the server reports, for example `1.37.0`.
    pub kubernetes_version: String,
    /// This program's version, for example `0.1.0`.
    pub program_version: String,
    /// TTL of events.
    pub event_ttl: jiff::SignedDuration,
    /// Maximum size of a request body, in bytes.
    pub max_body: usize,
    /// Roles of the components that use a ServiceAccount in `kube-system`, for example the controllers.
    pub component_roles: Vec<ComponentRole>,
}

// === impl ApiServerConfig ===

impl ApiServerConfig {
    /// Returns the default settings, with these token signing keys.
    pub fn new(signing_keys: Vec<SigningKey>) -> ApiServerConfig {
        let issuer = "https://kubernetes.default.svc.cluster.local".to_owned();
        ApiServerConfig {
            service_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16),
            node_ports: (30000, 32767),
            allowed_external_ips: Vec::new(),
            default_not_ready_toleration_seconds: DEFAULT_TOLERATION_SECONDS,
            default_unreachable_toleration_seconds: DEFAULT_TOLERATION_SECONDS,
            cluster_domain: "cluster.local".into(),
            audiences: vec![issuer.clone()],
            issuer,
            signing_keys,
            advertise: Vec::new(),
            kubernetes_version: "1.37.0".into(),
            program_version: env!("CARGO_PKG_VERSION").into(),
            event_ttl: jiff::SignedDuration::from_hours(1),
            max_body: 3 * 1024 * 1024,
            component_roles: Vec::new(),
        }
    }

    /// Returns the address of the service `default/kubernetes`: the first of the service range.
    pub fn kubernetes_service_ip(&self) -> Ipv4Addr {
        self.service_cidr.hosts().next().unwrap_or(self.service_cidr.network())
    }
}
