//! Decides which addresses and ports a load balancer gets.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::load_balancer::{
    AddressSource, MAX_PORTS, NODE_PORTS, RESERVED_PORTS, has_local_policy, host_address, ingress,
    ingress_address, is_gateway,
};
use api_typed::object::Object as _;
use api_typed::service::ip_families;
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;

use super::allocations::{Allocations, Claim, Port};
use super::sharing;
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::InvolvedObject;
use crate::framework::settings::address_pool::AddressRange;
use crate::network::endpoint_slice::SERVICE_NAME;
use crate::network::gateway::ingress::{PORTS as INGRESS_PORTS, is_served};
use crate::network::public_addresses;

/// Maximum number of node addresses of a family in a status. The other nodes serve the ports too.
const MAX_NODE_ADDRESSES: usize = 32;
/// What to do about a port that the nodes cannot serve.
const PORT_ADVICE: &str = "choose another port, or use an address pool";

/// Addresses and ports of a load balancer.
#[derive(Debug, Default)]
pub struct Assignment {
    /// Addresses; empty if the Service has to wait.
    pub addresses: Vec<IpAddr>,
    /// Whether one of the IP families of the Service has no address.
    pub lacks_address: bool,
    /// Ports that are served on these addresses.
    pub ports: Vec<Port>,
    /// What the Service must hold for this.
    pub claims: BTreeSet<Claim>,
    /// Why it has no address or lacks ports, and what to do.
    pub problems: Vec<String>,
    /// Objects that keep a port which the Service wants.
    pub owners: Vec<(Port, InvolvedObject)>,
}

/// Input of an [`Assignment`].
pub struct Request<'a> {
    pub cache: &'a Cache<'a>,
    pub key: &'a Key,
    pub service: &'a Service,
    pub pool: &'a [AddressRange],
    pub allocations: &'a Allocations,
}

/// Reason why a Service gets no address.
#[derive(Clone, Debug, thiserror::Error)]
enum AddressError {
    #[error("loadBalancerIP needs an address pool; remove the field, or use a pool")]
    RequestWithoutPool,
    #[error("no node that serves load balancers is ready; see kubectl get nodes")]
    NoReadyNode,
    #[error("there is no {0} address pool; start the servers with --load-balancer-pool")]
    NoPool(IpFamily),
    #[error(
        "no ready node has an {0} address outside the overlay network; give the hosts one, or \
         use an address pool"
    )]
    NoNodeAddress(IpFamily),
    #[error("loadBalancerIP is not in the address pool; choose another one")]
    OutsidePool,
    #[error("loadBalancerIP has an IP family that is not in spec.ipFamilies; choose another one")]
    OtherFamily,
    #[error(
        "address {address} is used by Service {holder}; choose another one. Services of a \
         namespace can share it if they have the same annotation metallb.io/allow-shared-ip and \
         traffic policy, and with the policy Local the same selector"
    )]
    InUse { address: IpAddr, holder: String },
    #[error("all addresses of the pool are in use; extend its {0} range with --load-balancer-pool")]
    PoolExhausted(IpFamily),
}

/// Addresses of a Service, and for each of its families without one the reason.
type Addresses = Vec<Result<IpAddr, AddressError>>;

/// Reason why a Service does not get a port. The message follows the name of the port.
#[derive(Clone, Debug, thiserror::Error)]
enum PortError {
    #[error("is reserved for {0}; choose another port")]
    Reserved(&'static str),
    #[error("is in the range of node ports; {PORT_ADVICE}")]
    NodePort,
    #[error("cannot be bound on the nodes; {PORT_ADVICE}")]
    Sctp,
    #[error("exceeds the limit of {MAX_PORTS} ports; {PORT_ADVICE}")]
    TooMany,
    #[error("is used by Service {0}; {PORT_ADVICE}")]
    InUse(Key),
    #[error("is used by Service {0} on the shared address; choose another port")]
    Shared(Key),
    #[error("is used by Ingresses; {PORT_ADVICE}")]
    Ingresses,
}

impl Request<'_> {
    /// Returns what the Service gets. A port that it cannot have does not affect its other ports.
    pub fn assign(&self, source: AddressSource) -> Assignment {
        let addresses = match source {
            AddressSource::Nodes => self.node_addresses(),
            AddressSource::Pool => self.pool_addresses(),
        };
        let mut assignment = Assignment::default();
        for address in addresses.unwrap_or_else(|problem| vec![Err(problem)]) {
            match address {
                Ok(address) => assignment.addresses.push(address),
                Err(problem) => assignment.problems.push(problem.to_string()),
            }
        }
        assignment.lacks_address = !assignment.problems.is_empty();
        if assignment.addresses.is_empty() {
            return assignment;
        }

        let pool_addresses = if source == AddressSource::Pool {
            assignment.addresses.clone()
        } else {
            Vec::new()
        };
        for port in self.ports() {
            let sharer = pool_addresses
                .iter()
                .find_map(|address| self.port_holder(*address, port.clone()));
            let checked = match sharer {
                Some(holder) => Err(PortError::Shared(holder.clone())),
                None => self.check_port(source, &port, assignment.ports.len()),
            };
            match checked {
                Ok(()) => assignment.ports.push(port),
                Err(error) => {
                    let (protocol, number) = &port;
                    assignment
                        .problems
                        .push(format!("port {number}/{protocol} {error}"));
                    if let Some(owner) = self.owner(&error) {
                        assignment.owners.push((port, owner));
                    }
                }
            }
        }
        if assignment.ports.is_empty() {
            assignment.addresses.clear();
            return assignment;
        }

        let port_claim = |port: &Port| Claim::port_of(self.service, port.clone());
        assignment.claims = match source {
            AddressSource::Pool => pool_addresses
                .iter()
                .flat_map(|ip| Claim::of_address(*ip, &assignment.ports))
                .collect(),
            AddressSource::Nodes => assignment.ports.iter().map(port_claim).collect(),
        };
        assignment
    }

    /// Returns the Service, or the oldest Ingress, because of which a port is refused.
    fn owner(&self, error: &PortError) -> Option<InvolvedObject> {
        match error {
            PortError::InUse(key) | PortError::Shared(key) => self
                .cache
                .get::<Service>(key)
                .map(|service| InvolvedObject::new::<Service>(service)),
            PortError::Ingresses => {
                let served = self
                    .cache
                    .all::<Ingress>()
                    .filter(|ingress| is_served(self.cache, ingress));
                served
                    .min_by_key(|ingress| ingress.creation_timestamp())
                    .map(|ingress| InvolvedObject::new::<Ingress>(ingress))
            }
            _ => None,
        }
    }

    fn port_holder(&self, address: IpAddr, port: Port) -> Option<&Key> {
        self.allocations
            .conflict(self.key, &Claim::AddressPort(address, port))
    }

    /// Returns a Service that keeps this one from having an address. If both have it and may no
    /// longer share it, the older one keeps it.
    fn address_holder(&self, address: IpAddr) -> Option<&Key> {
        let claim = Claim::Address(address);
        let is_holder = self.allocations.holders(&claim).any(|key| key == self.key);
        self.allocations
            .holders(&claim)
            .filter(|key| *key != self.key)
            .find(|key| {
                self.cache.get::<Service>(key).is_none_or(|other| {
                    let is_older = (other.creation_timestamp(), *key)
                        < (self.service.creation_timestamp(), self.key);
                    !sharing::may_share(self.service, other) && (is_older || !is_holder)
                })
            })
    }

    /// Returns the addresses of the Services that this one may share with, if its ports are free
    /// there.
    fn shareable_addresses(&self) -> Vec<IpAddr> {
        let others = self.cache.in_namespace::<Service>(&self.key.namespace);
        let others = others.filter(|other| sharing::may_share(self.service, other));
        let addresses =
            others.flat_map(|other| self.held_addresses(&Key::of_meta(&other.metadata)));
        addresses
            .filter(|address| {
                self.ports()
                    .all(|port| self.port_holder(*address, port).is_none())
            })
            .collect()
    }

    fn held_addresses(&self, key: &Key) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for claim in self.allocations.held_by(key) {
            if let Claim::Address(address) = claim {
                addresses.push(address);
            }
        }
        addresses
    }

    fn ports(&self) -> impl Iterator<Item = Port> {
        let ports = self
            .service
            .spec
            .iter()
            .flat_map(|spec| spec.ports.iter().flatten());
        ports.map(|port| {
            (
                port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                port.port,
            )
        })
    }

    fn requires_both_families(&self) -> bool {
        self.service
            .spec
            .as_ref()
            .and_then(|spec| spec.ip_family_policy.as_deref())
            == Some("RequireDualStack")
    }

    fn requested_address(&self) -> Option<&str> {
        self.service
            .spec
            .as_ref()?
            .load_balancer_ip
            .as_deref()
            .filter(|text| !text.is_empty())
    }

    /// Returns the addresses of the ready nodes. With `externalTrafficPolicy: Local`, those with
    /// endpoints come first, and hide the others.
    fn node_addresses(&self) -> Result<Addresses, AddressError> {
        if self.requested_address().is_some() {
            return Err(AddressError::RequestWithoutPool);
        }

        let nodes = self
            .cache
            .all::<Node>()
            .filter(|node| !public_addresses::offered(node).is_empty());
        let mut nodes: Vec<&Node> = nodes.map(AsRef::as_ref).collect();
        if has_local_policy(self.service) {
            let with_endpoints = self.nodes_with_endpoints();
            if nodes
                .iter()
                .any(|node| with_endpoints.contains(node.name()))
            {
                nodes.retain(|node| with_endpoints.contains(node.name()));
            }
        }

        let mut addresses = public_addresses::select(nodes.into_iter());
        let families = ip_families(self.service);
        let has_ready_node = !addresses.is_empty();
        // From IPv6 to IPv4 pods, nodes relay only TCP, and cannot keep the address of the client.
        let is_relayed =
            !has_local_policy(self.service) && self.ports().all(|(protocol, _)| protocol == "TCP");
        let is_served = |family: &IpFamily| match family {
            IpFamily::V4 => families.contains(family) || is_gateway(self.service),
            IpFamily::V6 => families.contains(family) || is_relayed,
        };
        let family_addresses = |family: IpFamily| {
            addresses
                .iter()
                .filter(move |ip| family.has(**ip))
                .take(MAX_NODE_ADDRESSES)
        };
        addresses = IpFamily::ALL
            .into_iter()
            .filter(is_served)
            .flat_map(family_addresses)
            .copied()
            .collect();

        // The ports are stored with the addresses, and must not go to another Service while all
        // nodes restart.
        if addresses.is_empty() && AddressSource::of(self.service) == Some(AddressSource::Nodes) {
            addresses.extend(ingress(self.service).iter().filter_map(ingress_address));
        }
        if addresses.is_empty() && !has_ready_node {
            return Err(AddressError::NoReadyNode);
        }

        let is_required = addresses.is_empty() || self.requires_both_families();
        let missing = families
            .into_iter()
            .filter(|family| is_required && family.first(&addresses).is_none());
        let missing: Vec<_> = missing
            .map(|family| Err(AddressError::NoNodeAddress(family)))
            .collect();
        Ok(addresses.into_iter().map(Ok).chain(missing).collect())
    }

    fn nodes_with_endpoints(&self) -> BTreeSet<&str> {
        let slices =
            self.cache
                .labeled::<EndpointSlice>(&self.key.namespace, SERVICE_NAME, &self.key.name);
        slices
            .flat_map(|slice| slice.endpoints.iter().flatten())
            .filter(|endpoint| {
                endpoint
                    .conditions
                    .as_ref()
                    .and_then(|conditions| conditions.ready)
                    != Some(false)
            })
            .filter_map(|endpoint| endpoint.node_name.as_deref())
            .collect()
    }

    /// Returns an address of the pool for each family of the Service. `PreferDualStack` does
    /// without a family that the pool lacks.
    fn pool_addresses(&self) -> Result<Addresses, AddressError> {
        let list = self
            .requested_address()
            .or_else(|| sharing::annotated_addresses(self.service));
        let requested = list
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(|text| text.trim().parse());
        let requested: Vec<IpAddr> = requested
            .collect::<Result<_, _>>()
            .map_err(|_| AddressError::OutsidePool)?;

        let mut families = ip_families(self.service);
        if list.is_some()
            && families
                .iter()
                .all(|family| family.first(&requested).is_none())
        {
            return Err(AddressError::OtherFamily);
        }

        let is_wanted =
            |family: &IpFamily| self.has_pool(*family) || family.first(&requested).is_some();
        if !self.requires_both_families() && families.iter().any(is_wanted) {
            families.retain(is_wanted);
        }
        Ok(families
            .into_iter()
            .map(|family| self.pool_address(family, family.first(&requested)))
            .collect())
    }

    fn has_pool(&self, family: IpFamily) -> bool {
        self.pool.iter().any(|range| range.family() == family)
    }

    /// Returns the requested address, otherwise the one that the Service has, otherwise one to
    /// share or a free one.
    fn pool_address(
        &self,
        family: IpFamily,
        requested: Option<IpAddr>,
    ) -> Result<IpAddr, AddressError> {
        if !self.has_pool(family) {
            return Err(AddressError::NoPool(family));
        }

        let pool = self.pool.iter().filter(|range| range.family() == family);
        let nodes: BTreeSet<_> = self
            .cache
            .all::<Node>()
            .filter_map(|node| host_address(node, family))
            .collect();
        let in_pool = |address: &IpAddr| pool.clone().any(|range| range.contains(*address));
        let holder = |address: &IpAddr| self.address_holder(*address);

        if let Some(address) = requested {
            if !in_pool(&address) || nodes.contains(&address) {
                return Err(AddressError::OutsidePool);
            }
            return match holder(&address) {
                Some(holder) => Err(AddressError::InUse {
                    address,
                    holder: holder.to_string(),
                }),
                None => Ok(address),
            };
        }

        let held = self
            .held_addresses(self.key)
            .into_iter()
            .chain(self.shareable_addresses());
        let unused = pool.clone().flat_map(|range| range.addresses());
        let unused = unused.filter(|address| {
            !nodes.contains(address)
                && self
                    .allocations
                    .holders(&Claim::Address(*address))
                    .next()
                    .is_none()
        });
        let address = held
            .filter(in_pool)
            .chain(unused)
            .find(|address| holder(address).is_none());
        address.ok_or(AddressError::PoolExhausted(family))
    }

    /// Returns why the Service cannot have a port, after it got `assigned` others.
    fn check_port(
        &self,
        source: AddressSource,
        port: &Port,
        assigned: usize,
    ) -> Result<(), PortError> {
        let (protocol, number) = port;
        // The programs of a node never see these connections.
        if source == AddressSource::Pool && !is_gateway(self.service) {
            return Ok(());
        }
        if let Some((_, program)) = RESERVED_PORTS
            .iter()
            .find(|(reserved, _)| reserved == number)
        {
            return Err(PortError::Reserved(program));
        }
        if source == AddressSource::Pool {
            return Ok(());
        }

        let claim = Claim::port_of(self.service, port.clone());
        if NODE_PORTS.contains(number) {
            Err(PortError::NodePort)
        } else if protocol == "SCTP" {
            Err(PortError::Sctp)
        } else if assigned >= MAX_PORTS {
            Err(PortError::TooMany)
        } else if let Some(holder) = self.allocations.conflict(self.key, &claim) {
            Err(PortError::InUse(holder.clone()))
        } else if self.is_used_by_ingresses(port)
            && !self.allocations.held_by(self.key).contains(&claim)
        {
            Err(PortError::Ingresses)
        } else {
            Ok(())
        }
    }

    /// Whether the gateway needs a port for Ingresses. Otherwise the Service could bind it first
    /// after a reboot.
    fn is_used_by_ingresses(&self, (protocol, number): &Port) -> bool {
        protocol == "TCP"
            && INGRESS_PORTS.map(i32::from).contains(number)
            && !is_gateway(self.service)
            && self
                .cache
                .all::<Ingress>()
                .any(|ingress| is_served(self.cache, ingress))
    }
}
