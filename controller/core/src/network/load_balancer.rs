//! Load balancer controller: gives each Service of type LoadBalancer the addresses of the nodes, or
//! of a pool.
//!
//! It only writes the status. The service proxies bind the ports and announce the addresses.

mod allocations;
mod assignment;
mod sharing;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::rbac::{READ, Rule};
use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::load_balancer::{
    AddressSource, READY_CONDITION, has_local_policy, host_address, ingress, is_gateway,
    is_load_balancer, ready_condition,
};
use api_typed::object::Object as _;
use formats::cidr::IpFamily;
use gateway_core::ownership::{PORT_CONDITION_PREFIX, port_condition};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, PortStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde_json::json;

use self::allocations::{Allocations, Claim, Port};
use self::assignment::{Assignment, Request};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, status_patch};
use crate::framework::settings::{ControllerSettings, LoadBalancerOptions};
use crate::framework::time::add_seconds;
use crate::framework::watches::{Change, Watches};
use crate::network::endpoint_slice::SERVICE_NAME;
use crate::network::public_addresses;

/// `loadBalancerClass` for the addresses of the nodes.
const NODES_CLASS: &str = "orlop.dev/nodes";
/// `loadBalancerClass` for an address of the pool.
const POOL_CLASS: &str = "orlop.dev/pool";
/// Time after which a waiting Service tries again. No watch reports the end of a reservation that
/// was never written.
const RETRY_SECONDS: i64 = 60;
/// Maximum number of problems in a condition.
const MAX_PROBLEMS: usize = 5;

/// Load balancer controller.
pub struct LoadBalancerController {
    options: LoadBalancerOptions,
    /// Allocates under its own lock, because two Services must not get the same address from an old
    /// snapshot.
    allocations: ControllerState<Allocations>,
    /// Services of the type LoadBalancer, so that a change of a node need not look at all Services.
    load_balancers: ControllerState<BTreeSet<Key>>,
}

impl Controller for LoadBalancerController {
    const NAME: &'static str = "load-balancer-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["nodes", "services"], READ),
        rule("", &["services/status"], &["patch"]),
        rule("discovery.k8s.io", &["endpointslices"], READ),
        rule("networking.k8s.io", &["ingressclasses", "ingresses"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Service>()
            .when(is_relevant)
            .maps::<Service>(Self::service_changed)
            .when(is_relevant)
            .maps::<Node>(|this, _| this.load_balancers.lock().iter().cloned().collect())
            .when(|change| {
                change.differs(|node| {
                    (
                        public_addresses::offered(node),
                        IpFamily::ALL.map(|family| host_address(node, family)),
                    )
                })
            })
            .reads::<Ingress>()
            .reads::<IngressClass>()
            .maps::<EndpointSlice>(|_, change| {
                if let Some(name) = change.object.label(SERVICE_NAME)
                    && let Some(service) = change
                        .cache
                        .named::<Service>(change.object.namespace(), name)
                    && is_load_balancer(service)
                    && has_local_policy(service)
                {
                    return vec![service.key()];
                }
                Vec::new()
            });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let mut allocations = self.allocations.lock();
        let service = cache.get::<Service>(key);
        let Some((service, source)) =
            service.and_then(|service| Some((service.as_ref(), self.source(service)?)))
        else {
            allocations.reserve(key, BTreeSet::new());
            if let Some(service) = service.filter(|service| ready_condition(service).is_some()) {
                plan.push_sequential(set_status(service, &[], &[]));
            }
            return plan;
        };

        let request = Request {
            cache,
            key,
            service,
            pool: &self.options.pool,
            allocations: &allocations,
        };
        let assignment = request.assign(source);
        allocations.reserve(key, assignment.claims.clone());
        drop(allocations);

        let condition = condition(service, &assignment, cx.now);
        let event = if assignment.problems.is_empty() {
            EventInfo::normal(service, "EnsuredLoadBalancer", "Ensured load balancer")
        } else {
            plan.requeue_at(add_seconds(cx.now, RETRY_SECONDS));
            EventInfo::warning(service, "SyncLoadBalancerFailed", condition.message.clone())
        };
        let desired = desired_ingress(&assignment, source);
        let has_changed = ready_condition(service) != Some(&condition);
        let mut conditions = vec![condition];
        if source == AddressSource::Nodes && !is_gateway(service) {
            conditions.extend(
                assignment
                    .ports
                    .iter()
                    .map(|port| port_assigned_condition(service, port, cx.now)),
            );
        }

        if has_changed {
            for ((protocol, port), owner) in &assignment.owners {
                let message = format!(
                    "Port {port}/{protocol} is not served for Service {key}, because this object \
                     had it first"
                );
                plan.events
                    .push(EventInfo::warning(owner, "PortConflict", message));
            }
            plan.push_sequential(set_status(service, &desired, &conditions).on_success(event));
        } else if ingress(service) != desired
            || !service
                .conditions()
                .iter()
                .filter(|condition| is_own(condition))
                .eq(&conditions)
        {
            plan.push_sequential(set_status(service, &desired, &conditions));
        }
        plan
    }
}

impl LoadBalancerController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            options: settings.load_balancer.clone(),
            allocations: ControllerState::default(),
            load_balancers: ControllerState::default(),
        }
    }

    /// Returns the origin of a Service's addresses. `None` if this controller is not responsible
    /// for it.
    fn source(&self, service: &Service) -> Option<AddressSource> {
        let has_foreign_address =
            ready_condition(service).is_none() && !ingress(service).is_empty();
        match service.spec.as_ref()?.load_balancer_class.as_deref() {
            _ if !is_load_balancer(service) => None,
            Some(NODES_CLASS) => Some(AddressSource::Nodes),
            Some(POOL_CLASS) => Some(AddressSource::Pool),
            Some(_) => None,
            None if has_foreign_address => None,
            // No other load balancer delivers connections to the sockets of the gateway.
            None if self.options.requires_class && !is_gateway(service) => None,
            None if self.options.pool.is_empty() => Some(AddressSource::Nodes),
            None => Some(AddressSource::Pool),
        }
    }

    /// Updates the allocations. Returns the waiting Services if an address or port has become free,
    /// and those that may share an address with the changed one.
    fn service_changed(&self, change: &Change<Service>) -> Vec<Key> {
        change.track(&mut self.load_balancers.lock(), is_load_balancer);

        let key = change.key();
        let mut allocations = self.allocations.lock();
        let claims = change
            .new
            .map(|service| Claim::observed(service))
            .unwrap_or_default();
        let mut has_released = allocations.observe(&key, claims);
        if change.is_deleted() {
            has_released |= allocations.reserve(&key, BTreeSet::new());
        }

        let is_waiting = |service: &Service| {
            ready_condition(service).is_some_and(|ready| ready.status != "True")
        };
        let mut keys = if has_released {
            services(&change.cache, is_waiting)
        } else {
            Vec::new()
        };
        if change
            .states()
            .any(|service| sharing::key(service).is_some())
        {
            let shares = |other: &Service| {
                other.namespace() == change.object.namespace() && sharing::key(other).is_some()
            };
            keys.extend(services(&change.cache, shares));
        }
        keys
    }
}

/// Returns whether a Service is or was a load balancer, or still has the status of one.
fn is_relevant(change: &Change<Service>) -> bool {
    let mut states = [change.object].into_iter().chain(change.old);
    states.any(|service| is_load_balancer(service) || ready_condition(service).is_some())
}

fn services(cache: &Cache, matches: impl Fn(&Service) -> bool) -> Vec<Key> {
    let services = cache.all::<Service>().filter(|service| matches(service));
    services
        .map(|service| Key::of_meta(&service.metadata))
        .collect()
}

fn desired_ingress(assignment: &Assignment, source: AddressSource) -> Vec<LoadBalancerIngress> {
    let ports = assignment.ports.iter().cloned();
    let ports: Vec<_> = ports
        .map(|(protocol, port)| PortStatus {
            protocol,
            port,
            error: None,
        })
        .collect();
    let ingress = assignment
        .addresses
        .iter()
        .map(|address| LoadBalancerIngress {
            ip: Some(address.to_string()),
            ip_mode: Some(source.ip_mode().to_owned()),
            ports: Some(ports.clone()),
            hostname: None,
        });
    ingress.collect()
}

fn condition(service: &Service, assignment: &Assignment, now: Timestamp) -> Condition {
    let problems: Vec<&str> = assignment
        .problems
        .iter()
        .take(MAX_PROBLEMS)
        .map(String::as_str)
        .collect();
    let (status, reason, message) = match (problems.is_empty(), assignment.addresses.is_empty()) {
        (true, _) => (
            "True",
            "Assigned",
            "The Service has its addresses and ports".to_owned(),
        ),
        (false, true) => (
            "False",
            "Pending",
            format!("No address: {}", problems.join(". Also, ")),
        ),
        (false, false) => {
            let reason = if assignment.lacks_address {
                "AddressUnavailable"
            } else {
                "PortsUnavailable"
            };
            (
                "False",
                reason,
                format!("Incomplete: {}", problems.join(". Also, ")),
            )
        }
    };
    condition::standard(READY_CONDITION, status, reason, message)
        .replacing(ready_condition(service), now)
}

/// Returns the condition that tells the nodes since when a Service has a port, so that pods keep
/// their older host ports.
fn port_assigned_condition(
    service: &Service,
    (protocol, port): &Port,
    now: Timestamp,
) -> Condition {
    let kind = port_condition(protocol, *port);
    let message = "The Service has this port on the nodes".to_owned();
    condition::standard(&kind, "True", "Assigned", message).replacing(service.condition(&kind), now)
}

fn is_own(condition: &Condition) -> bool {
    condition.type_ == READY_CONDITION || condition.type_.starts_with(PORT_CONDITION_PREFIX)
}

/// Returns the write that replaces the addresses and the conditions of this controller.
fn set_status(
    service: &Service,
    ingress: &[LoadBalancerIngress],
    own_conditions: &[Condition],
) -> PlannedWrite {
    let others = service.conditions().iter().filter(|other| !is_own(other));
    let conditions: Vec<&Condition> = others.chain(own_conditions).collect();
    let conditions = if conditions.is_empty() {
        None
    } else {
        Some(to_json(&conditions))
    };
    let ingress = if ingress.is_empty() {
        None
    } else {
        Some(to_json(&ingress))
    };

    let body = json!({"status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions}});
    status_patch::<Service>(&service.metadata, body)
}
