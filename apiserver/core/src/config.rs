//! Settings of the API server.

use std::net::{IpAddr, Ipv4Addr};

use api::component::taints::DEFAULT_TOLERATION_SECONDS;
use api::rbac::ComponentRole;
use formats::cidr::{IpFamily, IpNet};

use crate::jwt::SigningKey;

const DEFAULT_SERVICE_CIDR: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 0)), 16);

/// Settings of the API server. They are the same on every member.
#[derive(Clone, Debug)]
pub struct ApiServerConfig {
    /// Ranges of service IPs: one for each IP family of the cluster, the primary one first. Must
    /// not be empty.
    pub service_cidrs: Vec<IpNet>,
    /// First and last node port.
    pub node_ports: (u16, u16),
    /// Networks that Services may use in `spec.externalIPs`.
    pub allowed_external_ips: Vec<IpNet>,
    /// `tolerationSeconds` for pods without a toleration of the taint
    /// `node.kubernetes.io/not-ready`.
    pub default_not_ready_toleration_seconds: i64,
    /// `tolerationSeconds` for pods without a toleration of the taint
    /// `node.kubernetes.io/unreachable`.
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
    /// Roles of the components that use a ServiceAccount in `kube-system`, for example the
    /// controllers.
    pub component_roles: Vec<ComponentRole>,
}

// === impl ApiServerConfig ===

impl ApiServerConfig {
    /// Returns the default settings, with these token signing keys.
    pub fn new(signing_keys: Vec<SigningKey>) -> ApiServerConfig {
        let issuer = "https://kubernetes.default.svc.cluster.local".to_owned();
        ApiServerConfig {
            service_cidrs: vec![DEFAULT_SERVICE_CIDR],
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

    /// Returns the address of the service `default/kubernetes`: the first of the primary service
    /// range.
    pub fn kubernetes_service_ip(&self) -> IpAddr {
        let primary = self
            .service_cidrs
            .first()
            .copied()
            .unwrap_or(DEFAULT_SERVICE_CIDR);
        formats::cidr::nth(primary, 1).unwrap_or(primary.network())
    }

    /// Returns the IP families of the cluster, the primary one first.
    pub fn families(&self) -> Vec<IpFamily> {
        self.service_cidrs
            .iter()
            .copied()
            .map(IpFamily::of)
            .collect()
    }

    /// Returns the family of Services that ask for none.
    pub fn primary_family(&self) -> IpFamily {
        IpFamily::of(self.kubernetes_service_ip())
    }
}
