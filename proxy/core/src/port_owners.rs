//! Decides who keeps a port of a node that host ports, load balancers and the gateway all want.
//!
//! A pod keeps its host port if the pod was created before any Service, Ingress or Gateway was
//! assigned that port. Controllers record the time of each assignment. The creation time of these
//! objects would not do, because a port can be added to an old object.
//!
//! Conflicts between a load balancer and the gateway are decided by the load balancer controller:
//! a Service keeps every port that its status lists.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api_typed::condition::{Condition, HasConditions as _};
use api_typed::object::{Object as _, ObjectKey, TypedObject};
use gateway_core::fragment::Source;
use gateway_core::ownership::port_condition;
use k8s_openapi::api::core::v1::{Pod, Service};

use crate::host_ports::build_host_port_rules;
use crate::services::load_balancer::bound_frontends;
use crate::services::{Frontend, LocalNode, Protocol, ServiceRules};

/// Maximum number of Ingresses and Gateways that are told of one conflict. The oldest come first.
const MAX_REPORTED: usize = 20;

/// Time of a port for which no controller has recorded one yet. Every pod is older.
pub(crate) const UNKNOWN_TIME: i64 = i64::MAX;

/// Ingresses and Gateways that use each TCP port on the addresses of a node. Each is paired with
/// the Unix time since which it has used the port, so the oldest user comes first.
pub type GatewayPorts = BTreeMap<u16, BTreeSet<(i64, Source)>>;

/// Users of the ports of a node.
#[derive(Debug, Default)]
pub struct PortOwners {
    gateway: GatewayPorts,
    load_balancers: BTreeMap<ObjectKey, PortUser>,
    pods: BTreeMap<ObjectKey, PortUser>,
}

/// Object with the frontends that it wants.
#[derive(Debug, PartialEq, Eq)]
struct PortUser {
    source: Source,
    /// Frontends, with the Unix time since which the object has held each.
    frontends: BTreeMap<Frontend, i64>,
}

/// Object that does not get a port. `Display` returns a sentence for both objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    /// Transport.
    pub protocol: Protocol,
    /// Port number.
    pub port: u16,
    /// Object that keeps the port.
    pub owner: Source,
    /// Object that is not served on it.
    pub refused: Source,
    /// Whether `refused` is an Ingress or a Gateway.
    pub affects_gateway: bool,
}

/// Returns the identity and age of an object.
pub(crate) fn source_of<K: TypedObject>(object: &K) -> Source {
    Source {
        created: object.creation_timestamp().as_second(),
        namespace: object.namespace().to_owned(),
        name: object.name().to_owned(),
        kind: K::kind(&()).into_owned(),
        api_version: K::api_version(&()).into_owned(),
        uid: object.uid().to_owned(),
    }
}

/// Replaces or removes a user. Returns whether it has changed.
fn replace_user(
    users: &mut BTreeMap<ObjectKey, PortUser>,
    key: ObjectKey,
    user: Option<PortUser>,
) -> bool {
    let has_changed = users.remove(&key) != user;
    if let Some(user) = user {
        users.insert(key, user);
    }
    has_changed
}

/// Returns the time at which the controller has assigned the port of a frontend to a Service.
fn assigned_at(service: &Service, frontend: Frontend) -> i64 {
    let condition = service.condition(&port_condition(
        frontend.protocol.name(),
        frontend.port.into(),
    ));
    condition
        .and_then(Condition::transition_time)
        .map_or(UNKNOWN_TIME, |time| time.as_second())
}

/// Returns whether a host port would take the connections to a frontend.
fn overlaps(host_port: Frontend, frontend: Frontend) -> bool {
    (host_port.protocol, host_port.port) == (frontend.protocol, frontend.port)
        && host_port.address.is_ipv4() == frontend.address.is_ipv4()
        && (host_port.address.is_unspecified() || host_port.address == frontend.address)
}

// === impl PortOwners ===

impl PortOwners {
    /// Replaces the ports of the gateway.
    pub fn set_gateway(&mut self, ports: GatewayPorts) {
        self.gateway = ports;
    }

    /// Records a changed or deleted Service. Returns whether its ports have changed.
    pub fn set_service(
        &mut self,
        key: ObjectKey,
        service: Option<&Service>,
        node: &LocalNode,
    ) -> bool {
        let user = service.and_then(|service| {
            let frontends = bound_frontends(service, node)
                .into_iter()
                .map(|frontend| (frontend, assigned_at(service, frontend)));
            PortUser::new(service, frontends)
        });
        replace_user(&mut self.load_balancers, key, user)
    }

    /// Records a changed or deleted pod of the node. Returns whether its host ports have changed.
    pub fn set_pod(&mut self, key: ObjectKey, pod: Option<&Pod>) -> bool {
        let user = pod.and_then(|pod| {
            let created = pod.creation_timestamp().as_second();
            let frontends = build_host_port_rules(pod).into_keys();
            PortUser::new(pod, frontends.map(|frontend| (frontend, created)))
        });
        replace_user(&mut self.pods, key, user)
    }

    /// Returns the pods that have host ports.
    pub fn pods(&self) -> impl Iterator<Item = &ObjectKey> {
        self.pods.keys()
    }

    /// Returns the frontends of the host ports that a pod keeps.
    pub fn host_port_rules(&self, pod: &Pod) -> ServiceRules {
        let mut rules = build_host_port_rules(pod);
        rules.retain(|frontend, _| self.older_user(&source_of(pod), *frontend).is_none());
        rules
    }

    /// Returns the pod whose host port takes the connections to a frontend.
    pub fn pod_with(&self, frontend: Frontend) -> Option<&Source> {
        for (pod, host_port) in self.host_ports() {
            if overlaps(host_port, frontend) && self.older_user(pod, host_port).is_none() {
                return Some(pod);
            }
        }
        None
    }

    /// Returns all conflicts.
    pub fn conflicts(&self) -> BTreeSet<Conflict> {
        let mut conflicts = BTreeSet::new();

        // A host port either loses to an older user, or wins against all other users.
        for (pod, frontend) in self.host_ports() {
            if let Some(owner) = self.older_user(pod, frontend) {
                conflicts.insert(Conflict::new(frontend, owner, pod));
                continue;
            }
            for (_, service) in self.load_balancers_on(frontend) {
                conflicts.insert(Conflict::new(frontend, pod, service));
            }
            for (_, user) in self.gateway_users(frontend) {
                conflicts.insert(Conflict::with_gateway(frontend, pod, user));
            }
        }

        // A load balancer always wins against the gateway.
        for service in self.load_balancers.values() {
            for &frontend in service.frontends.keys() {
                for (_, user) in self.gateway_users(frontend) {
                    conflicts.insert(Conflict::with_gateway(frontend, &service.source, user));
                }
            }
        }
        conflicts
    }

    fn host_ports(&self) -> impl Iterator<Item = (&Source, Frontend)> {
        self.pods.values().flat_map(|pod| {
            pod.frontends
                .keys()
                .map(move |frontend| (&pod.source, *frontend))
        })
    }

    /// Returns the object to which a pod loses a host port. With equal times the pod loses, because
    /// that affects fewer clients.
    fn older_user(&self, pod: &Source, host_port: Frontend) -> Option<&Source> {
        let (since, oldest) = self
            .load_balancers_on(host_port)
            .chain(self.gateway_users(host_port))
            .min()?;
        if since <= pod.created {
            Some(oldest)
        } else {
            None
        }
    }

    /// Returns the Services that compete with a host port, each with the Unix time of its
    /// assignment.
    fn load_balancers_on(&self, host_port: Frontend) -> impl Iterator<Item = (i64, &Source)> {
        self.load_balancers.values().filter_map(move |user| {
            let (_, since) = user
                .frontends
                .iter()
                .find(|(frontend, _)| overlaps(host_port, **frontend))?;
            Some((*since, &user.source))
        })
    }

    /// Returns the oldest Ingresses and Gateways on a frontend's port, each with the Unix time
    /// since which it has used the port.
    fn gateway_users(&self, frontend: Frontend) -> impl Iterator<Item = (i64, &Source)> {
        let can_conflict = frontend.protocol == Protocol::Tcp && !frontend.address.is_loopback();
        let users = if can_conflict {
            self.gateway.get(&frontend.port)
        } else {
            None
        };
        users
            .into_iter()
            .flatten()
            .take(MAX_REPORTED)
            .map(|(since, source)| (*since, source))
    }
}

// === impl PortUser ===

impl PortUser {
    /// Returns `None` if the object wants no frontend.
    fn new<K: TypedObject>(
        object: &K,
        frontends: impl Iterator<Item = (Frontend, i64)>,
    ) -> Option<Self> {
        let frontends: BTreeMap<_, _> = frontends.collect();
        if frontends.is_empty() {
            return None;
        }
        Some(Self {
            source: source_of(object),
            frontends,
        })
    }
}

// === impl Conflict ===

impl Conflict {
    fn new(frontend: Frontend, owner: &Source, refused: &Source) -> Self {
        Self {
            protocol: frontend.protocol,
            port: frontend.port,
            owner: owner.clone(),
            refused: refused.clone(),
            affects_gateway: false,
        }
    }

    fn with_gateway(frontend: Frontend, owner: &Source, refused: &Source) -> Self {
        Self {
            affects_gateway: true,
            ..Self::new(frontend, owner, refused)
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [owner, refused] = [&self.owner, &self.refused]
            .map(|source| format!("{} {}/{}", source.kind, source.namespace, source.name));
        let port = self.port;
        let protocol = self.protocol.name();
        write!(
            f,
            "port {port}/{protocol} is not served for {refused}, because {owner} had it first"
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::services::tests::{load_balancer, node};

    /// Checks the conflicts of a pod with the host port 80, which was created in the second 10.
    #[track_caller]
    fn check(mut owners: PortOwners, host_ip: &str, keeps_port: bool, expected: &[&str]) {
        let ports = json!([{"containerPort": 8080, "hostPort": 80, "hostIP": host_ip}]);
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "creationTimestamp": "1970-01-01T00:00:10Z"},
            "spec": {"containers": [{"name": "c", "ports": ports}]},
            "status": {"podIP": "10.244.0.2"},
        }))
        .unwrap();
        assert!(owners.set_pod(ObjectKey::cluster("p"), Some(&pod)));
        assert_eq!(owners.host_port_rules(&pod).len(), usize::from(keeps_port));
        let shown = owners
            .conflicts()
            .into_iter()
            .map(|conflict| format!("{} > {}", conflict.owner.kind, conflict.refused.kind));
        assert_eq!(shown.collect::<Vec<_>>(), expected);
    }

    /// Returns an Ingress of the second 0, which got the port 80 at this time.
    fn with_ingress(since: i64) -> PortOwners {
        let ingress = Source {
            kind: "Ingress".into(),
            ..Source::default()
        };
        PortOwners {
            gateway: [(80, [(since, ingress)].into())].into(),
            ..PortOwners::default()
        }
    }

    /// Adds such a Service.
    fn with_load_balancer(mut owners: PortOwners, since: i64) -> PortOwners {
        let mut service = load_balancer("Proxy", json!({}));
        service.metadata.creation_timestamp =
            serde_json::from_value(json!("1970-01-01T00:00:00Z")).unwrap();
        let time = format!("1970-01-01T00:00:{since:02}Z");
        let condition = json!({"type": "orlop.dev/Port-80-TCP", "lastTransitionTime": time});
        let conditions = service
            .status
            .as_mut()
            .unwrap()
            .conditions
            .as_mut()
            .unwrap();
        conditions.push(serde_json::from_value(condition).unwrap());
        owners.set_service(ObjectKey::cluster("s"), Some(&service), &node());
        owners
    }

    #[test]
    fn first_user_keeps_a_port_whatever_the_age_of_the_objects() {
        check(with_ingress(9), "", false, &["Ingress > Pod"]);
        check(with_ingress(10), "10.0.0.1", false, &["Ingress > Pod"]);
        check(with_ingress(11), "", true, &["Pod > Ingress"]);
        check(with_ingress(9), "127.0.0.1", true, &[]);
        check(
            with_load_balancer(PortOwners::default(), 9),
            "",
            false,
            &["Service > Pod"],
        );
        check(
            with_load_balancer(PortOwners::default(), 11),
            "",
            true,
            &["Pod > Service"],
        );
        check(
            with_load_balancer(with_ingress(9), 8),
            "",
            false,
            &["Service > Ingress", "Service > Pod"],
        );
    }
}
