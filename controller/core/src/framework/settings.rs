//! Settings of the controllers.

pub(crate) mod address_pool;
pub(crate) mod cidr_set;

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use api::component::certificate_request::CertificateRequest;
use jiff::Timestamp;

pub use self::address_pool::{AddressRange, InvalidAddressRange};
pub use self::cidr_set::{CidrSet, CidrSetError};

/// Settings of the controllers.
#[derive(Clone, Debug, Default)]
pub struct ControllerSettings {
    /// Settings of the node lifecycle controller.
    pub node_lifecycle: NodeLifecycleOptions,
    /// Settings of the load balancer controller.
    pub load_balancer: LoadBalancerOptions,
    /// CIDRs to allocate the nodes' pod CIDRs from: one for each IP family, the primary one first.
    /// Empty if another component does that.
    pub cluster_cidrs: Vec<CidrSet>,
    /// CA certificate (PEM) to publish in every namespace. Empty: do not publish.
    pub root_ca: String,
    /// CA for the built-in signers of CertificateSigningRequests. `None` if this process has none.
    pub certificate_issuer: Option<Arc<dyn CertificateIssuer>>,
    /// Whether releases wait for the heartbeats and the image pulls of nodes. A simulation whose
    /// nodes do not report these leaves it off.
    pub awaits_nodes: bool,
}

/// Options of the load balancer controller.
#[derive(Clone, Debug, Default)]
pub struct LoadBalancerOptions {
    /// Addresses to allocate. Without any, Services get the addresses of the nodes.
    pub pool: Vec<AddressRange>,
    /// Whether Services without a `loadBalancerClass` are left to another controller.
    pub requires_class: bool,
}

/// CA that issues certificates without revealing its key.
pub trait CertificateIssuer: Debug + Send + Sync {
    /// Returns the certificate (PEM) for a request, with the `usages` of a
    /// CertificateSigningRequest.
    ///
    /// # Errors
    /// The reason why this request cannot get a certificate.
    fn issue(
        &self,
        request: &CertificateRequest,
        usages: &[String],
        validity: RangeInclusive<Timestamp>,
    ) -> Result<String, IssueError>;
}

/// Error of a [`CertificateIssuer`]. Its type depends on the CA.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct IssueError(pub Box<dyn std::error::Error + Send + Sync>);

/// Options of the node lifecycle controller, named like the flags of kube-controller-manager.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeLifecycleOptions {
    /// Time without heartbeat after which a node becomes `Unknown`. A node that only renews its
    /// Lease gets at least the duration of the Lease.
    pub node_monitor_grace_period: Duration,
    /// Grace period for a new node that has never sent a heartbeat.
    pub node_startup_grace_period: Duration,
    /// Nodes per second and zone whose pods are evicted.
    pub node_eviction_rate: f64,
    /// Eviction rate while the zone or the cluster is unhealthy.
    pub secondary_node_eviction_rate: f64,
    /// Zones and clusters up to this size evict no pods while they are unhealthy.
    pub large_cluster_size_threshold: usize,
    /// Share of unhealthy nodes from which a zone or the cluster is unhealthy, if they are at least
    /// two.
    pub unhealthy_zone_threshold: f64,
}

impl NodeLifecycleOptions {
    /// Default options.
    pub const DEFAULT: Self = NodeLifecycleOptions {
        node_monitor_grace_period: Duration::from_secs(10),
        node_startup_grace_period: Duration::from_secs(60),
        node_eviction_rate: 0.1,
        secondary_node_eviction_rate: 0.01,
        large_cluster_size_threshold: 50,
        unhealthy_zone_threshold: 0.51,
    };
}

impl Default for NodeLifecycleOptions {
    fn default() -> Self {
        Self::DEFAULT
    }
}
