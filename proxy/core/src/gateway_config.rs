//! Computes the configuration of a node's gateway.
//!
//! A *fragment* is the part of the configuration that comes from one object, such as an Ingress.
//! Controllers publish fragments in Secrets. A fragment names Service ports, but not their
//! endpoints.
//!
//! The caller passes each cache change to an `apply_*` method of [`GatewayInputs`], and calls
//! [`GatewayInputs::build`] when the inputs are outdated. That combines the fragments, and selects
//! backends by the same rules as the service proxy.

mod idle;
mod load_balancers;
mod replacement;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api_typed::object::{Object, ObjectKey};
use client_core::reflector::CacheChange;
use gateway_core::addresses::{self, OtherAddresses};
use gateway_core::fragment::{self, Address, Fragment, ServicePort, Source};
use gateway_core::idle::{STATE_ANNOTATION, State};
use gateway_core::model::Config;
use gateway_core::ownership::{RECORD_ANNOTATION, Record};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use self::load_balancers::LoadBalancer;
use self::replacement::{AppServices, without_terminating};
use crate::changes::{affected_objects, service_of};
use crate::port_owners::{GatewayPorts, UNKNOWN_TIME};
use crate::services::{LocalNode, addresses_on, cluster_backends};

/// Inputs from which the configuration of a node's gateway is built.
pub struct GatewayInputs {
    /// Main address of the node.
    address: IpAddr,
    /// Fragments by the key of their Secret.
    fragments: BTreeMap<ObjectKey, Fragment>,
    /// For each Secret, pairs of a port and the Unix time since which its fragment has used the
    /// port.
    ports_since: BTreeMap<ObjectKey, Vec<(u16, i64)>>,
    load_balancers: BTreeMap<ObjectKey, LoadBalancer>,
    /// Services that can be scaled to zero, by `NAMESPACE/NAME`.
    idle_services: BTreeMap<String, State>,
    app_services: AppServices,
    /// Generated fragments that relay IPv6 connections to load balancers, as of the last build.
    relays: Vec<Fragment>,
    /// Further addresses of the node, in the last configuration.
    other_addresses: OtherAddresses,
    /// Services that the configuration uses, as `NAMESPACE/NAME`.
    routed_services: BTreeSet<Arc<str>>,
    revision: u64,
    is_outdated: bool,
}

/// Key of a Secret that has no valid fragment. The reason is left out, because it could quote a
/// private key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Secret {0} has an invalid gateway configuration")]
pub struct InvalidFragment(pub ObjectKey);

// === impl GatewayInputs ===

impl GatewayInputs {
    /// Returns inputs without fragments, for the node with this main address.
    pub fn new(address: IpAddr) -> Self {
        Self {
            address,
            fragments: BTreeMap::new(),
            ports_since: BTreeMap::new(),
            load_balancers: BTreeMap::new(),
            idle_services: BTreeMap::new(),
            app_services: AppServices::default(),
            relays: Vec::new(),
            other_addresses: OtherAddresses::default(),
            routed_services: BTreeSet::new(),
            revision: 0,
            is_outdated: true,
        }
    }

    /// Returns the highest resource version of the EndpointSlices so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether an input has changed since the last [`Self::build`].
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Records a change of the [`LocalNode`].
    pub fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Applies a change of a Secret with a fragment.
    ///
    /// # Errors
    /// When the fragment is invalid. The previous one of this Secret stays in effect.
    pub fn apply_secret(&mut self, change: &CacheChange<Secret>) -> Result<(), InvalidFragment> {
        match change {
            CacheChange::Applied { new, .. } => {
                let json = new
                    .data
                    .as_ref()
                    .and_then(|data| data.get(fragment::SECRET_KEY));
                let json = json.map(|json| json.0.as_slice()).unwrap_or_default();
                let fragment =
                    serde_json::from_slice(json).map_err(|_| InvalidFragment(new.key()))?;
                self.fragments.insert(new.key(), fragment);

                let record = serde_json::from_str::<Record>(
                    new.annotation(RECORD_ANNOTATION).unwrap_or_default(),
                );
                // Error ignored: without a record, the fragment has no earlier claim to its ports.
                self.ports_since
                    .insert(new.key(), record.unwrap_or_default().ports_since);
            }
            CacheChange::Deleted { last } => {
                self.fragments.remove(&last.key());
                self.ports_since.remove(&last.key());
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => return Ok(()),
        }
        self.is_outdated = true;
        Ok(())
    }

    /// Applies a change of a Service.
    pub fn apply_service(&mut self, change: &CacheChange<Service>) {
        let (key, load_balancer) = match change {
            CacheChange::Applied { new, .. } => (new.key(), LoadBalancer::from_service(new)),
            CacheChange::Deleted { last } => (last.key(), None),
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
        };

        let previous = self.load_balancers.remove(&key);
        self.is_outdated |= previous != load_balancer;
        if let Some(load_balancer) = load_balancer {
            self.load_balancers.insert(key, load_balancer);
        }
    }

    /// Applies a change of the state with which a Service is scaled to zero.
    pub fn apply_idle_state(&mut self, change: &CacheChange<Service>) {
        let (key, state) = match change {
            CacheChange::Applied { new, .. } => {
                (new.key(), State::parse(new.annotation(STATE_ANNOTATION)))
            }
            CacheChange::Deleted { last } => (last.key(), None),
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
        };

        let previous = self.idle_services.remove(&key.to_string());
        self.is_outdated |= previous != state;
        if let Some(state) = state {
            self.idle_services.insert(key.to_string(), state);
        }
    }

    /// Applies a change of a Service that can belong to an App. Its requests wait while its last
    /// pod is replaced.
    pub fn apply_app_service(&mut self, change: &CacheChange<Service>) {
        self.is_outdated |= self.app_services.apply(change);
    }

    /// Applies a change of a Node. Only changes of the local node, which is called `name`, have an
    /// effect.
    pub fn apply_node(&mut self, name: &str, change: &CacheChange<Node>) {
        let (old, new) = match change {
            CacheChange::Applied { new, old } if new.name() == name => {
                (old.as_deref(), Some(new.as_ref()))
            }
            CacheChange::Deleted { last } if last.name() == name => (Some(last.as_ref()), None),
            _ => return,
        };
        self.is_outdated |= LocalNode::new(name, old) != LocalNode::new(name, new);
    }

    /// Applies a change of an EndpointSlice.
    pub fn apply_slice(&mut self, change: &CacheChange<EndpointSlice>) {
        for slice in affected_objects(change) {
            self.revision = self
                .revision
                .max(slice.resource_version().parse().unwrap_or(0));
            self.is_outdated |= service_of(slice)
                .iter()
                .any(|service| self.routed_services.contains(service));
        }
    }

    /// Returns the configuration. `slices_of` returns the EndpointSlices of a Service, given as
    /// `NAMESPACE/NAME`.
    pub fn build(
        &mut self,
        node: &LocalNode,
        slices_of: impl Fn(&str) -> Vec<Arc<EndpointSlice>>,
    ) -> Config {
        self.other_addresses = OtherAddresses {
            served: node
                .served_addresses()
                .filter(|address| *address != self.address)
                .collect(),
            has_ipv6: node.host_addresses.iter().any(IpAddr::is_ipv6),
        };

        // A node without load balancer addresses serves no load balancers, so it relays none.
        let load_balancers: Vec<&LoadBalancer> = if node.load_balancer_addresses.is_empty() {
            Vec::new()
        } else {
            self.load_balancers.values().collect()
        };
        self.relays = load_balancers
            .iter()
            .filter_map(|balancer| balancer.relay_fragment(&self.other_addresses.served))
            .collect();

        // Remember which Services are in use, so that changes of other EndpointSlices are ignored.
        let fragments = self.fragments.values().chain(&self.relays);
        self.routed_services = fragments
            .clone()
            .flat_map(|fragment| fragment.services.values())
            .map(|port| service_key(port).into())
            .collect();
        self.is_outdated = false;

        // Combine the fragments, and resolve each Service port to its backends.
        let awaiting_pod = self
            .app_services
            .refresh_services_awaiting_pod(&self.routed_services, &slices_of);
        let mut config = fragment::combine(fragments.clone(), self.address, |port| {
            let key = service_key(port);
            let mut slices = slices_of(&key);
            if let Some(state) = self.idle_services.get(&key) {
                slices = idle::usable_slices(state, slices);
            } else if awaiting_pod.contains(&key) {
                slices = without_terminating(slices);
            }

            let slices: Vec<&EndpointSlice> = slices.iter().map(AsRef::as_ref).collect();
            cluster_backends(&port.port_name, &slices, node)
                .iter()
                .map(|backend| SocketAddr::from((backend.address, backend.port)))
                .collect()
        });

        // Mark the Services whose requests wait for a pod instead of failing.
        for (name, port) in fragments.flat_map(|fragment| &fragment.services) {
            let Some(service) = config.services.get_mut(name) else {
                continue;
            };
            let key = service_key(port);
            if self.idle_services.contains_key(&key) {
                service.idle_service = Some(key);
                service.awaits_pod = false;
            } else {
                service.idle_service = None;
                service.awaits_pod = service.endpoints.is_empty() && awaiting_pod.contains(&key);
            }
        }
        config.idle_services.clone_from(&self.idle_services);

        // A load balancer that held a port before the Ingresses must also get it after a reboot, so
        // the gateway must not bind that port on all addresses.
        config.listeners.retain(|listener| {
            let port = listener.address.port();
            !listener.address.ip().is_unspecified()
                || !load_balancers
                    .iter()
                    .any(|balancer| balancer.holds_port(port))
        });
        addresses::add_listeners(&mut config, &self.other_addresses);

        config.unreachable_addresses = self
            .routed_services
            .iter()
            .flat_map(|service| slices_of(service))
            .flat_map(|slice| addresses_on(&slice, &node.unreachable_nodes))
            .collect();
        config
    }

    /// Returns the objects that need each socket of the last configuration.
    pub fn sources(&self) -> BTreeMap<SocketAddr, BTreeSet<Source>> {
        let mut sources: BTreeMap<_, BTreeSet<Source>> = BTreeMap::new();
        for fragment in self.fragments.values().chain(&self.relays) {
            let sockets = fragment.hosts.iter().flat_map(|host| {
                addresses::equivalent_sockets(
                    host.socket(self.address),
                    Some(self.address),
                    &self.other_addresses,
                )
            });
            for socket in sockets {
                sources
                    .entry(socket)
                    .or_default()
                    .insert(fragment.source.clone());
            }
        }
        sources
    }

    /// Returns the Ingresses and Gateways that use each port on the addresses of the node.
    pub fn ports(&self) -> GatewayPorts {
        let mut ports = GatewayPorts::new();
        for (key, fragment) in &self.fragments {
            // Fragments for ACME challenges have no source that could own a port.
            if fragment.source.uid.is_empty() {
                continue;
            }

            for host in &fragment.hosts {
                // A floating address is not an address of the node, so it takes none of its ports.
                if matches!(host.address, Address::Floating(_)) {
                    continue;
                }
                let since = self.port_since(key, host.port).unwrap_or(UNKNOWN_TIME);
                ports
                    .entry(host.port)
                    .or_default()
                    .insert((since, fragment.source.clone()));
            }
        }
        ports
    }

    /// Returns the recorded time since which the fragment in a Secret has used a port.
    fn port_since(&self, secret: &ObjectKey, port: u16) -> Option<i64> {
        let ports = self.ports_since.get(secret)?;
        let (_, since) = ports.iter().find(|(number, _)| *number == port)?;
        Some(*since)
    }
}

/// Returns the Service of a port as `NAMESPACE/NAME`.
fn service_key(port: &ServicePort) -> String {
    format!("{}/{}", port.namespace, port.name)
}

#[cfg(test)]
mod tests {
    use api_typed::app::APP_LABEL;
    use api_typed::endpoints::STOPPED_LABEL;
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;

    fn secret(fragment: Vec<u8>) -> CacheChange<Secret> {
        let mut secret = Secret {
            data: Some([(fragment::SECRET_KEY.into(), ByteString(fragment))].into()),
            ..Secret::default()
        };
        secret.metadata.name = Some("web".into());
        CacheChange::Applied {
            new: Arc::new(secret),
            old: None,
        }
    }

    fn slice(service: &str, revision: u64) -> CacheChange<EndpointSlice> {
        let labels = json!({"kubernetes.io/service-name": service});
        let metadata =
            json!({"namespace": "shop", "resourceVersion": revision.to_string(), "labels": labels});
        let slice =
            serde_json::from_value(json!({"metadata": metadata, "addressType": "IPv4"})).unwrap();
        CacheChange::Applied {
            new: Arc::new(slice),
            old: None,
        }
    }

    /// Returns up-to-date inputs with one fragment, which uses the Service `shop/web`.
    fn inputs() -> GatewayInputs {
        let port = ServicePort {
            namespace: "shop".into(),
            name: "web".into(),
            ..ServicePort::default()
        };
        let fragment = Fragment {
            services: [("web".into(), port)].into(),
            ..Fragment::default()
        };
        let mut inputs = GatewayInputs::new([10, 0, 0, 1].into());
        inputs
            .apply_secret(&secret(serde_json::to_vec(&fragment).unwrap()))
            .unwrap();
        inputs.build(&LocalNode::new("node-1", None), |_| Vec::new());
        inputs
    }

    #[test]
    fn only_slices_of_used_services_require_another_configuration() {
        let mut inputs = inputs();
        inputs.apply_slice(&slice("database", 7));
        assert_eq!((inputs.is_outdated(), inputs.revision()), (false, 7));
        inputs.apply_slice(&slice("web", 5));
        assert_eq!((inputs.is_outdated(), inputs.revision()), (true, 7));
    }

    #[test]
    fn only_changes_of_the_own_node_require_another_configuration() {
        let node = |external: &[&str]| Arc::new(crate::services::tests::node_object(external));
        for (name, old, expected) in [
            ("a", None, true),
            ("a", Some(node(&["2001:db8::1"])), true),
            ("a", Some(node(&[])), false),
            ("b", None, false),
        ] {
            let mut inputs = inputs();
            inputs.apply_node(
                name,
                &CacheChange::Applied {
                    new: node(&[]),
                    old,
                },
            );
            assert_eq!(inputs.is_outdated(), expected);
        }
    }

    #[test]
    fn state_of_a_service_reaches_its_ports() {
        let state = r#"{"phase":"Zero","round":5,"idleMillis":1000,"sliceRevision":3}"#;
        let metadata =
            json!({"namespace": "shop", "name": "web", "annotations": {STATE_ANNOTATION: state}});
        let new: Arc<Service> =
            Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap());
        let mut inputs = inputs();
        for (change, expected) in [
            (
                CacheChange::Applied {
                    new: new.clone(),
                    old: None,
                },
                Some("shop/web"),
            ),
            (CacheChange::Deleted { last: new }, None),
        ] {
            inputs.apply_idle_state(&change);
            assert!(inputs.is_outdated());
            let config = inputs.build(&LocalNode::new("node-1", None), |_| Vec::new());
            assert_eq!(config.services["web"].idle_service.as_deref(), expected);
            assert_eq!(
                config.idle_services.keys().next().map(String::as_str),
                expected
            );
        }
    }

    /// Returns the number of endpoints of `shop/web`, and whether its requests wait. A pod is its
    /// UID and its state.
    fn with_pods(inputs: &mut GatewayInputs, label: &str, pods: &[(&str, &str)]) -> (usize, bool) {
        let endpoint = |&(uid, state): &(&str, &str)| {
            let conditions = json!({
                "ready": state == "ready",
                "serving": state != "unready",
                "terminating": state == "terminating",
            });
            json!({"addresses": ["10.1.0.1"], "targetRef": {"uid": uid}, "conditions": conditions})
        };
        let slice = json!({
            "metadata": {"labels": {label: ""}},
            "addressType": "IPv4",
            "ports": [{"port": 80}],
            "endpoints": Vec::from_iter(pods.iter().map(endpoint)),
        });
        let slice: Arc<EndpointSlice> = Arc::new(serde_json::from_value(slice).unwrap());

        let config = inputs.build(&LocalNode::new("node-1", None), |_| vec![slice.clone()]);
        (
            config.services["web"].endpoints.len(),
            config.services["web"].awaits_pod,
        )
    }

    #[test]
    fn requests_wait_only_while_the_pod_of_an_app_is_replaced() {
        let mut inputs = inputs();
        assert_eq!(
            with_pods(&mut inputs, "other", &[("a", "terminating")]),
            (1, false)
        );
        assert_eq!(with_pods(&mut inputs, "other", &[]), (0, false));

        let metadata = json!({"namespace": "shop", "name": "web", "labels": {APP_LABEL: "shop"}});
        let service = json!({"metadata": metadata, "spec": {"selector": {"app": "web"}}});
        let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
        inputs.apply_app_service(&CacheChange::Applied {
            new: service.clone(),
            old: None,
        });
        for (pod, expected) in [
            (Some(("a", "ready")), (1, false)),
            (Some(("a", "terminating")), (0, true)),
            (None, (0, true)),
            (Some(("b", "unready")), (0, true)),
            (Some(("b", "ready")), (1, false)),
            // It crashes, and is then replaced.
            (Some(("b", "unready")), (0, false)),
            (Some(("b", "terminating")), (0, true)),
        ] {
            assert_eq!(
                with_pods(&mut inputs, "other", pod.as_slice()),
                expected,
                "{pod:?}"
            );
        }
        assert_eq!(with_pods(&mut inputs, STOPPED_LABEL, &[]), (0, false));

        // The node can learn that a Service was deleted before it learns that its route was.
        inputs.apply_app_service(&CacheChange::Deleted { last: service });
        assert_eq!(with_pods(&mut inputs, "other", &[]), (0, true));
    }

    #[test]
    fn invalid_fragment_does_not_replace_the_previous_one() {
        let mut inputs = inputs();
        assert!(inputs.apply_secret(&secret(b"{".to_vec())).is_err());
        assert_eq!((inputs.is_outdated(), inputs.fragments.len()), (false, 1));
    }

    #[test]
    fn load_balancer_keeps_its_port_from_ingresses_and_is_relayed_on_ipv6() {
        use gateway_core::model::{Protocol, VirtualHost};

        use crate::services::tests::{load_balancer, public_node};

        let host = VirtualHost::new("", Protocol::Http(Vec::new()));
        let hosts = vec![fragment::Host {
            id: "web".into(),
            address: Address::All,
            port: 80,
            host,
        }];
        let mut inputs = inputs();
        inputs
            .apply_secret(&secret(
                serde_json::to_vec(&Fragment {
                    hosts,
                    ..Fragment::default()
                })
                .unwrap(),
            ))
            .unwrap();
        let mut check = |external: &[&str], spec: serde_json::Value, expected: &str| {
            let new = Arc::new(load_balancer("Proxy", spec));
            inputs.apply_service(&CacheChange::Applied { new, old: None });
            let listeners = inputs
                .build(&public_node(external), |_| Vec::new())
                .listeners;
            let shown = listeners.iter().map(|listener| {
                format!(
                    "{} {:?};",
                    listener.address, listener.hosts[0].source_ranges
                )
            });
            assert_eq!(shown.collect::<Vec<_>>().concat(), expected);
        };
        check(&[], json!({}), "");
        check(
            &[],
            json!({"ports": [{"port": 81}]}),
            "0.0.0.0:80 None;[::]:80 None;",
        );
        check(
            &["2001:db8::1"],
            json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]}),
            "[2001:db8::1]:80 Some([10.0.0.0/8]);",
        );
        check(
            &["2001:db8::1"],
            json!({"ipFamilies": ["IPv4", "IPv6"]}),
            "",
        );
        check(
            &["2001:db8::1"],
            json!({"externalTrafficPolicy": "Local"}),
            "",
        );
    }
}
