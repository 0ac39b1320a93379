//! Sockets and announcements of a node for Services of type LoadBalancer, and its sockets for node
//! ports on 127.0.0.1.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::{Object, ObjectKey};
use client::event_recorder::EventRecorder;
use client_core::event_correlator::EventType;
use formats::cidr::IpFamily;
use gateway_core::fragment::Source;
use hostnet::firewall::Transport;
use hostnet::{netns, port_owner};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use proxy_core::port_owners::PortOwners;
use proxy_core::services::load_balancer::{
    announceable_addresses, bound_frontends, health_check_frontends, local_endpoints,
};
use proxy_core::services::localhost::localhost_frontends;
use proxy_core::services::{Frontend, LocalNode, Protocol};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::announcer::{AnnouncerTask, Candidates};
use crate::health_check::HealthCheckServer;
use crate::localhost_proxy::LocalhostProxy;

const TCP_BACKLOG: i32 = 128;
/// Time between two attempts to bind a port.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two events about the same port. Events expire after an hour.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// State of a port that a Service needs on this node.
enum Port {
    /// The socket keeps other programs from binding the port. It gets no traffic, because the rules
    /// redirect it.
    Bound { _socket: OwnedFd },
    /// The port is a `healthCheckNodePort`.
    HealthCheck(HealthCheckServer),
    /// The port is a node port on 127.0.0.1.
    Localhost(LocalhostProxy),
    /// Something else holds the port. The field is the time of the last event about that.
    Unavailable(Instant),
}

/// Running [`AnnouncerTask`] with its input. Dropping the handle stops the task.
struct AnnouncerHandle {
    family: IpFamily,
    candidates: watch::Sender<Candidates>,
    _task: AbortOnDropHandle<()>,
}

/// Sockets and announcements of all load balancers.
pub struct LoadBalancers {
    node_name: String,
    netns: Option<PathBuf>,
    events: EventRecorder,
    ports: BTreeMap<ObjectKey, BTreeMap<Frontend, Port>>,
    /// Time of the next attempt to bind the unavailable ports.
    retry_at: Option<Instant>,
    /// One announcer for each IP family of the cluster.
    announcers: Vec<AnnouncerHandle>,
}

impl LoadBalancers {
    /// Starts without load balancers, in the network namespace at `netns`.
    pub fn new(
        node_name: String,
        netns: Option<PathBuf>,
        events: EventRecorder,
        families: impl Iterator<Item = IpFamily>,
    ) -> LoadBalancers {
        let mut announcers = Vec::new();
        for family in families {
            let (sender, candidates) = watch::channel(Candidates::default());
            let task = AnnouncerTask {
                family,
                node_name: node_name.clone(),
                netns: netns.clone(),
                events: events.clone(),
                candidates,
            };
            announcers.push(AnnouncerHandle {
                family,
                candidates: sender,
                _task: AbortOnDropHandle::new(tokio::spawn(task.run())),
            });
        }

        LoadBalancers {
            node_name,
            netns,
            events,
            ports: BTreeMap::new(),
            retry_at: None,
            announcers,
        }
    }

    /// Returns the Services that need ports.
    pub fn services(&self) -> impl Iterator<Item = ObjectKey> {
        self.ports.keys().cloned()
    }

    /// Waits until unavailable ports should be tried again, and returns their Services.
    pub async fn retry_due(&mut self) -> Vec<ObjectKey> {
        let Some(due) = self.retry_at else {
            return std::future::pending().await;
        };
        tokio::time::sleep_until(due).await;
        self.retry_at = None;

        let is_unavailable = |port: &Port| matches!(port, Port::Unavailable(_));
        let waiting = self
            .ports
            .iter()
            .filter(|(_, ports)| ports.values().any(is_unavailable));
        waiting.map(|(key, _)| key.clone()).collect()
    }

    /// Closes the ports and withdraws the addresses that a changed or deleted Service does not need
    /// any more.
    pub fn release(&mut self, key: &ObjectKey, service: Option<&Service>, node: &LocalNode) {
        if let Some(ports) = self.ports.get_mut(key) {
            let needed = service
                .map(|service| needed_ports(service, node))
                .unwrap_or_default();
            ports.retain(|frontend, _| needed.contains(frontend));
            if ports.is_empty() {
                self.ports.remove(key);
            }
        }
        // For a Service that still exists, `serve` replaces the addresses.
        if service.is_none() {
            self.set_candidate(key, None, node);
        }
    }

    /// Binds the ports of a Service, and offers to announce its addresses. Returns the
    /// frontends that the Service cannot have, because something else has their port.
    pub fn serve(
        &mut self,
        service: &Arc<Service>,
        slices: &[&EndpointSlice],
        node: &LocalNode,
        owners: &PortOwners,
    ) -> Vec<Frontend> {
        let key = service.key();
        let addresses = announceable_addresses(service, slices, node);
        self.set_candidate(&key, Some((&addresses, service)), node);

        let mut unavailable = Vec::new();
        for frontend in needed_ports(service, node) {
            let previous = self
                .ports
                .get_mut(&key)
                .and_then(|ports| ports.remove(&frontend));
            let pod = owners.pod_with(frontend);
            let port = self.acquire_port(service, frontend, node, previous, pod);
            match &port {
                Port::Bound { .. } => {}
                Port::HealthCheck(server) => server.set_local_endpoints(local_endpoints(
                    slices,
                    IpFamily::of(frontend.address),
                    node,
                )),
                Port::Localhost(proxy) => {
                    if let Some(address) = node.address {
                        proxy.set_node_address(address);
                    }
                }
                Port::Unavailable(_) => {
                    unavailable.push(frontend);
                    self.retry_at
                        .get_or_insert_with(|| Instant::now() + RETRY_INTERVAL);
                }
            }
            self.ports
                .entry(key.clone())
                .or_default()
                .insert(frontend, port);
        }
        unavailable
    }

    /// Replaces the addresses that may be announced for the Service `key`. `None` withdraws them.
    fn set_candidate(
        &self,
        key: &ObjectKey,
        offer: Option<(&[IpAddr], &Arc<Service>)>,
        node: &LocalNode,
    ) {
        for announcer in &self.announcers {
            let family = announcer.family;
            let candidate =
                offer.and_then(|(addresses, service)| Some((family.first(addresses)?, service)));
            // Prefer a node address of this family, but keep the others: a host can be in an IPv6
            // network without having an address in it.
            let mut node_addresses = node.load_balancer_addresses.clone();
            node_addresses.sort_by_key(|address| !family.has(*address));

            announcer.candidates.send_if_modified(|candidates| {
                let node_addresses_changed = candidates.node_addresses != node_addresses;
                let previous_count = candidates.services.len();
                candidates.node_addresses = node_addresses;

                // Remove the Service from its previous address, then add it to its current address.
                candidates.services.retain(|_, services| {
                    services.retain(|service| {
                        service.namespace() != &*key.namespace || service.name() != &*key.name
                    });
                    !services.is_empty()
                });
                if let Some((address, service)) = candidate {
                    candidates
                        .services
                        .entry(address)
                        .or_default()
                        .push(service.clone());
                }
                candidate.is_some()
                    || node_addresses_changed
                    || previous_count != candidates.services.len()
            });
        }
    }

    /// Tries to bind a port, and returns its new state. `pod` is the pod that holds the port as a
    /// host port, if any. Binding would not detect that, because host ports have no socket.
    fn acquire_port(
        &self,
        service: &Arc<Service>,
        frontend: Frontend,
        node: &LocalNode,
        previous: Option<Port>,
        pod: Option<&Source>,
    ) -> Port {
        let reported_at = match previous {
            Some(Port::Unavailable(reported_at)) => Some(reported_at),
            // The port is bound already, and no pod has taken it since.
            Some(port) if pod.is_none() => return port,
            _ => None,
        };

        let opened = match pod {
            Some(pod) => Err(io::Error::other(format!(
                "it is a host port of pod {}/{}",
                pod.namespace, pod.name
            ))),
            None => self.bind(service, frontend, node),
        };

        opened.unwrap_or_else(|error| {
            tracing::debug!(%error, service = %service.key(), ?frontend, "cannot bind, will retry");

            // Report the failure, unless that was done recently.
            if let Some(at) = reported_at.filter(|at| at.elapsed() < REPORT_INTERVAL) {
                return Port::Unavailable(at);
            }
            self.report_unavailable_port(service.clone(), frontend, error);
            Port::Unavailable(Instant::now())
        })
    }

    fn bind(&self, service: &Service, frontend: Frontend, node: &LocalNode) -> io::Result<Port> {
        let socket = netns::run_in(self.netns.as_deref(), || open_socket(frontend))??;

        if let Some(target) = node.address
            && localhost_frontends(service, node).contains(&frontend)
        {
            return LocalhostProxy::start(socket.into(), target, self.netns.clone())
                .map(Port::Localhost);
        }
        if !health_check_frontends(service).contains(&frontend) {
            return Ok(Port::Bound { _socket: socket });
        }
        HealthCheckServer::start(socket.into(), service.namespace(), service.name())
            .map(Port::HealthCheck)
    }

    /// Records an event about an unavailable port, in the background: finding the program that has
    /// it takes a while.
    fn report_unavailable_port(&self, service: Arc<Service>, frontend: Frontend, error: io::Error) {
        let node = self.node_name.clone();
        let netns = self.netns.clone();
        let events = self.events.clone();

        tokio::task::spawn_blocking(move || {
            let transport = transport(frontend);
            let address = SocketAddr::new(frontend.address, frontend.port);
            let cause = if error.kind() == io::ErrorKind::AddrInUse
                && let Some(owner) = port_owner::find(netns.as_deref(), transport, address)
            {
                format!("it is used by {owner}")
            } else {
                error.to_string()
            };
            let protocol = if transport == Transport::Udp {
                "UDP"
            } else {
                "TCP"
            };

            let message = format!(
                "Node {node} cannot serve port {}/{protocol} on {}: {cause}; \
                 free the port, or choose another one",
                frontend.port, frontend.address
            );
            events.event(&*service, EventType::Warning, "PortUnavailable", message);
        });
    }
}

/// Binds the address of a frontend. IPv6 sockets are IPv6-only, so that another socket can bind the
/// same port on 0.0.0.0.
fn open_socket(frontend: Frontend) -> io::Result<OwnedFd> {
    let is_tcp = transport(frontend) == Transport::Tcp;
    let is_ipv6 = frontend.address.is_ipv6();
    let family = if is_ipv6 {
        AddressFamily::INET6
    } else {
        AddressFamily::INET
    };
    let kind = if is_tcp {
        SocketType::STREAM
    } else {
        SocketType::DGRAM
    };
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;

    if is_ipv6 {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    sockopt::set_socket_reuseaddr(&socket, is_tcp)?;

    rustix::net::bind(&socket, &SocketAddr::new(frontend.address, frontend.port))?;
    if is_tcp {
        rustix::net::listen(&socket, TCP_BACKLOG)?;
    }
    Ok(socket)
}

fn needed_ports(service: &Service, node: &LocalNode) -> Vec<Frontend> {
    let mut frontends = bound_frontends(service, node);
    frontends.extend(health_check_frontends(service));
    frontends.extend(localhost_frontends(service, node));
    frontends
}

/// Returns the transport of a port. The controller assigns no SCTP ports on the addresses of the
/// nodes.
fn transport(frontend: Frontend) -> Transport {
    if frontend.protocol == Protocol::Udp {
        Transport::Udp
    } else {
        Transport::Tcp
    }
}
