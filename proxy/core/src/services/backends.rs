//! Selects the backends of a Service port from its EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};

use formats::cidr::IpFamily;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, EndpointSlice};

use super::{ANY_PORT, Backend, LocalNode, addresses, port_number};

/// Endpoints of one port of a Service, each with its port number.
pub struct PortEndpoints<'a> {
    endpoints: Vec<(&'a Endpoint, u16)>,
    family: IpFamily,
    node: &'a LocalNode,
}

impl<'a> PortEndpoints<'a> {
    /// Collects the endpoints of a port in one family.
    pub fn new(
        port_name: &str,
        family: IpFamily,
        slices: &[&'a EndpointSlice],
        node: &'a LocalNode,
    ) -> Self {
        Self::from_slices(|slice| target_port(port_name, slice), family, slices, node)
    }

    /// Collects all endpoints in one family, with [`ANY_PORT`].
    pub fn any_port(family: IpFamily, slices: &[&'a EndpointSlice], node: &'a LocalNode) -> Self {
        Self::from_slices(|_| Some(ANY_PORT), family, slices, node)
    }

    fn from_slices(
        port_of_slice: impl Fn(&EndpointSlice) -> Option<u16>,
        family: IpFamily,
        slices: &[&'a EndpointSlice],
        node: &'a LocalNode,
    ) -> Self {
        let mut endpoints = Vec::new();
        for slice in slices {
            if slice.address_type == family.name()
                && let Some(number) = port_of_slice(slice)
            {
                for endpoint in slice.endpoints.iter().flatten() {
                    endpoints.push((endpoint, number));
                }
            }
        }

        PortEndpoints {
            endpoints,
            family,
            node,
        }
    }

    /// Returns the backends for the traffic policy `Local`.
    pub fn local(&self) -> Vec<Backend> {
        let ready =
            self.backends_where(|endpoint| is_on(endpoint, self.node) && is_ready(endpoint));
        if !ready.is_empty() {
            return ready;
        }
        self.backends_where(|endpoint| {
            is_on(endpoint, self.node) && is_serving_while_terminating(endpoint)
        })
    }

    /// Returns the backends for the traffic policy `Cluster`. Endpoints on unreachable nodes count
    /// only if no other is usable: the probes can be wrong, and refusing a connection is never
    /// better than trying.
    pub fn cluster_wide(&self) -> Vec<Backend> {
        let mut endpoints = self.endpoints.clone();
        endpoints.retain(|(endpoint, _)| !is_on_any(endpoint, &self.node.unreachable_nodes));
        let reachable = PortEndpoints { endpoints, ..*self }.preferred();
        if reachable.is_empty() {
            self.preferred()
        } else {
            reachable
        }
    }

    /// Returns the backends that are not terminating, whether they are ready or not.
    pub fn not_terminating(&self) -> Vec<Backend> {
        self.backends_where(|endpoint| !is_terminating(endpoint))
    }

    /// Returns the first group of backends that is not empty: hinted for this node, hinted for its
    /// zone, ready, or terminating but still serving.
    fn preferred(&self) -> Vec<Backend> {
        let mut backends = self.hinted(|hints| is_hinted_for_node(hints, self.node));
        if backends.is_empty() {
            backends = self.hinted(|hints| is_hinted_for_zone(hints, self.node));
        }
        if backends.is_empty() {
            backends = self.backends_where(is_ready);
        }
        if backends.is_empty() {
            backends = self.backends_where(is_serving_while_terminating);
        }
        backends
    }

    /// Returns the ready backends whose topology hints match. `matches` returns `None` for a
    /// missing hint. If any ready endpoint lacks its hint, the result is empty, because the hints
    /// are just being added or removed (KEP-2433).
    fn hinted(&self, matches: impl Fn(&EndpointHints) -> Option<bool>) -> Vec<Backend> {
        let hint = |endpoint: &Endpoint| matches(endpoint.hints.as_ref()?);
        if self
            .endpoints
            .iter()
            .any(|(endpoint, _)| is_ready(endpoint) && hint(endpoint).is_none())
        {
            return Vec::new();
        }
        self.backends_where(|endpoint| is_ready(endpoint) && hint(endpoint) == Some(true))
    }

    fn backends_where(&self, matches: impl Fn(&Endpoint) -> bool) -> Vec<Backend> {
        // An endpoint can be in several slices, so the map removes duplicates.
        let mut backends = BTreeMap::new();
        for (endpoint, port) in &self.endpoints {
            if !matches(endpoint) {
                continue;
            }

            for address in addresses(endpoint.addresses.iter()) {
                // The API server rejects only link-local addresses, as in Kubernetes, so other
                // metadata addresses must be skipped here.
                if !self.family.has(address) || formats::cidr::may_be_cloud_metadata(address) {
                    continue;
                }
                let backend = Backend {
                    address,
                    port: *port,
                    is_local: is_on(endpoint, self.node),
                };
                backends.insert((address, port), backend);
            }
        }
        backends.into_values().collect()
    }
}

/// Returns whether the hints name the node, or `None` if there are no node hints.
fn is_hinted_for_node(hints: &EndpointHints, node: &LocalNode) -> Option<bool> {
    let nodes = hints.for_nodes.as_ref().filter(|nodes| !nodes.is_empty())?;
    Some(nodes.iter().any(|hint| hint.name == node.name))
}

/// Returns whether the hints name the node's zone, or `None` if there are no zone hints.
fn is_hinted_for_zone(hints: &EndpointHints, node: &LocalNode) -> Option<bool> {
    let zones = hints.for_zones.as_ref().filter(|zones| !zones.is_empty())?;
    Some(
        zones
            .iter()
            .any(|hint| Some(&hint.name) == node.zone.as_ref()),
    )
}

fn target_port(port_name: &str, slice: &EndpointSlice) -> Option<u16> {
    let ports = slice.ports.iter().flatten();
    let number = ports
        .filter(|item| item.name.as_deref().unwrap_or_default() == port_name)
        .find_map(|item| item.port);
    number.and_then(port_number)
}

/// Returns whether an endpoint is on a node.
pub fn is_on(endpoint: &Endpoint, node: &LocalNode) -> bool {
    endpoint.node_name.as_ref() == Some(&node.name)
}

/// Returns whether an endpoint is on one of `nodes`.
pub fn is_on_any(endpoint: &Endpoint, nodes: &BTreeSet<String>) -> bool {
    endpoint
        .node_name
        .as_ref()
        .is_some_and(|name| nodes.contains(name))
}

/// Returns whether an endpoint is ready.
pub fn is_ready(endpoint: &Endpoint) -> bool {
    // An unset `ready` means true.
    endpoint
        .conditions
        .as_ref()
        .and_then(|conditions| conditions.ready)
        .unwrap_or(true)
}

/// Returns whether the pod of an endpoint is being stopped.
pub fn is_terminating(endpoint: &Endpoint) -> bool {
    endpoint
        .conditions
        .as_ref()
        .is_some_and(|conditions| conditions.terminating == Some(true))
}

/// Returns whether an endpoint is terminating, but still accepts connections.
pub fn is_serving_while_terminating(endpoint: &Endpoint) -> bool {
    let Some(conditions) = &endpoint.conditions else {
        return false;
    };
    conditions.serving.unwrap_or(false) && conditions.terminating.unwrap_or(false)
}
