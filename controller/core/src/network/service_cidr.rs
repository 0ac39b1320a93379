//! ServiceCIDR controller: accepts additional ranges for cluster IPs, and keeps a deleted range as
//! long as Services need it (KEP-1880).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::component::service_cidr::{DEFAULT_NAME, FINALIZER, READY, READY_MESSAGE, TERMINATING};
use api::rbac::{READ, Rule};
use api_typed::condition::{self, Condition as _};
use api_typed::object::Object as _;
use api_typed::service::cluster_ips;
use api_typed::service_cidr::{needs_range, ranges, ready_condition, served_ranges};
use formats::cidr::{IpNet, overlap};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Endpoints, Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, set_finalizer, status_patch};
use crate::framework::settings::{CidrSet, ControllerSettings};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

/// Time after a deletion in which the last Services of the range reach the cache, in seconds.
const DELETION_GRACE: i64 = 10;
/// Name of the Endpoints in the namespace `default` that list the API servers.
const API_SERVERS: &str = "kubernetes";
/// Addresses with a special meaning on every host: unspecified, loopback, link-local, multicast and
/// broadcast.
const RESERVED: [IpNet; 8] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// Controller of the condition `Ready` and of the finalizer of ServiceCIDRs.
pub struct ServiceCidrController {
    pods: Vec<CidrSet>,
}

impl Controller for ServiceCidrController {
    const NAME: &'static str = "service-cidrs-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "networking.k8s.io",
            &["servicecidrs"],
            &["get", "list", "patch", "watch"],
        ),
        rule("networking.k8s.io", &["servicecidrs/status"], &["patch"]),
        rule("", &["endpoints", "nodes", "services"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ServiceCIDR>()
            .maps::<Service>(|_, change| waiting(&change.cache))
            .when(|change| change.differs(|service| cluster_ips(service).collect::<Vec<_>>()))
            .maps::<Endpoints>(|_, change| waiting(&change.cache))
            .when(|change| change.object.name() == API_SERVERS)
            .maps::<Node>(|_, change| waiting(&change.cache))
            .when(|change| change.differs(|node| addresses(node).collect::<Vec<_>>()));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(cidr) = cache.get::<ServiceCIDR>(key).map(|cidr| cidr.as_ref()) else {
            return plan;
        };

        match &cidr.metadata.deletion_timestamp {
            Some(deleted) => release(cache, cidr, deleted.0, cx.now, &mut plan),
            None if !cidr.has_finalizer(FINALIZER) => write_finalizer(cidr, true, &mut plan),
            // A range stays ready, because Services may have addresses in it.
            None if ready_condition(cidr).is_some_and(|ready| ready.is_true()) => {}
            None => write_condition(cidr, self.readiness(cache, cidr), cx.now, &mut plan),
        }
        plan
    }
}

impl ServiceCidrController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            pods: settings.cluster_cidrs.clone(),
        }
    }

    /// Returns the condition of a range that is not ready yet. Nodes refuse connections to unused
    /// addresses of a ready range, so it must contain nothing else that they use. A node that
    /// cannot reach the servers would not even learn that the range was deleted.
    fn readiness(&self, cache: &Cache, cidr: &ServiceCIDR) -> Condition {
        let refused =
            |reason: &str, message: String| condition::standard(READY, "False", reason, message);
        let mut used = ranges(cidr);
        used.retain(|range| {
            self.pods.is_empty() || self.pods.iter().any(|pods| pods.family().has(*range))
        });
        if let ([], [pods]) = (used.as_slice(), self.pods.as_slice()) {
            let family = pods.family();
            return refused(
                "UnsupportedIPFamily",
                format!("Services only have {family} addresses; use an {family} range"),
            );
        }

        match used
            .into_iter()
            .find_map(|range| self.conflict(cache, range))
        {
            Some(conflict) => refused("Overlap", format!("{conflict}; use another range")),
            None => condition::standard(READY, "True", READY, READY_MESSAGE.to_owned()),
        }
    }

    /// Returns what else uses addresses of a range.
    fn conflict(&self, cache: &Cache, range: IpNet) -> Option<String> {
        if self.pods.iter().any(|pods| pods.overlaps(range)) {
            return Some(format!("{range} overlaps the pod CIDR of the cluster"));
        }
        if let Some(reserved) = RESERVED.iter().find(|reserved| overlap(**reserved, range)) {
            return Some(format!("{range} overlaps the reserved range {reserved}"));
        }
        if let Some(server) = api_servers(cache)
            .into_iter()
            .find(|address| range.contains(address))
        {
            return Some(format!("{range} contains the API server {server}"));
        }

        let node = cache
            .all::<Node>()
            .find(|node| addresses(node).any(|address| range.contains(&address)))?;
        Some(format!(
            "{range} contains an address of node {}",
            node.name()
        ))
    }
}

/// Removes the finalizer of a deleted range that no Service needs.
fn release(cache: &Cache, cidr: &ServiceCIDR, deleted: Timestamp, now: Timestamp, plan: &mut Plan) {
    // The API server keeps using the default range, and creates its object again.
    let served = served_ranges(cidr);
    if served.is_empty() || cidr.name() == DEFAULT_NAME {
        return write_finalizer(cidr, false, plan);
    }

    if ready_condition(cidr).is_some_and(|ready| ready.is_true()) {
        plan.has_next_stage = true;
        let message =
            "no new Service gets an address in this range; it is removed when no Service needs it";
        return write_condition(
            cidr,
            condition::standard(READY, "False", TERMINATING, message.to_owned()),
            now,
            plan,
        );
    }

    if !plan.is_due(add_seconds(deleted, DELETION_GRACE), now) {
        return;
    }

    let remaining = cache
        .all::<ServiceCIDR>()
        .filter(|other| !other.is_terminating());
    let remaining: Vec<IpNet> = remaining.flat_map(|other| served_ranges(other)).collect();
    if cache
        .all::<Service>()
        .flat_map(|service| cluster_ips(service))
        .any(|ip| needs_range(ip, &served, &remaining))
    {
        // Another range can take over its Services, which no watch reports for this key.
        plan.requeue_at(add_seconds(now, DELETION_GRACE));
    } else {
        write_finalizer(cidr, false, plan);
    }
}

fn write_finalizer(cidr: &ServiceCIDR, is_present: bool, plan: &mut Plan) {
    if let Some(write) = set_finalizer(cidr, FINALIZER, is_present) {
        plan.push_sequential(write);
    }
}

fn write_condition(cidr: &ServiceCIDR, ready: Condition, now: Timestamp, plan: &mut Plan) {
    let current = cidr
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let mut conditions = current.to_vec();
    condition::set(&mut conditions, ready, now);
    if conditions != current {
        let body = json!({"status": {"conditions": conditions}});
        plan.push_finally(status_patch::<ServiceCIDR>(&cidr.metadata, body));
    }
}

/// Returns the keys of the ranges that wait for a change of Services, API servers or nodes.
fn waiting(cache: &Cache) -> Vec<Key> {
    let waiting = cache
        .all::<ServiceCIDR>()
        .filter(|cidr| ready_condition(cidr).is_some_and(|ready| !ready.is_true()));
    waiting.map(|cidr| Key::of_meta(&cidr.metadata)).collect()
}

/// Returns the addresses of the API servers, which need not be nodes.
fn api_servers(cache: &Cache) -> Vec<IpAddr> {
    let Some(endpoints) = cache.named::<Endpoints>("default", API_SERVERS) else {
        return Vec::new();
    };
    let entries = endpoints
        .subsets
        .iter()
        .flatten()
        .flat_map(|subset| subset.addresses.iter().flatten());
    entries
        .filter_map(|address| address.ip.parse().ok())
        .collect()
}

fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let entries = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    entries.filter_map(|entry| entry.address.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    const CIDRS: &str = "servicecidrs";

    fn add(cluster: &mut FakeCluster, name: &str, range: &str) {
        cluster.put(
            CIDRS,
            json!({"metadata": {"name": name}, "spec": {"cidrs": [range]}}),
        );
        cluster.settle();
    }

    fn reason(cluster: &FakeCluster, name: &str) -> serde_json::Value {
        cluster.get(CIDRS, name)["status"]["conditions"][0]["reason"].clone()
    }

    #[test]
    fn ranges_with_addresses_in_use_are_refused() {
        let pods = CidrSet::new("10.244.0.0/16", 24).unwrap();
        let settings = ControllerSettings {
            cluster_cidrs: vec![pods],
            ..ControllerSettings::default()
        };
        let mut cluster = FakeCluster::with(&settings, 1, &[ServiceCidrController::NAME]);
        let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
        cluster.put(
            "nodes",
            json!({"metadata": {"name": "n"}, "status": status}),
        );
        let subsets = json!([{"addresses": [{"ip": "198.51.100.1"}]}]);
        cluster.put(
            "endpoints",
            json!({"metadata": {"name": API_SERVERS}, "subsets": subsets}),
        );
        for (name, range, expected) in [
            ("free", "10.1.0.0/24", READY),
            ("in-pods", "10.244.1.0/28", "Overlap"),
            ("around-pods", "10.0.0.0/8", "Overlap"),
            ("nodes", "192.0.2.0/24", "Overlap"),
            ("servers", "198.51.100.0/24", "Overlap"),
            ("loopback", "127.0.0.0/24", "Overlap"),
            ("around-link-local", "169.0.0.0/8", "Overlap"),
            ("class-e", "240.0.0.0/16", READY),
            ("six", "fd00::/108", "UnsupportedIPFamily"),
        ] {
            add(&mut cluster, name, range);
            assert_eq!(reason(&cluster, name), expected, "{name}");
        }
        cluster.delete("nodes", "n");
        cluster.settle();
        assert_eq!(reason(&cluster, "nodes"), READY);
    }

    #[test]
    fn ranges_of_both_families_are_checked_and_kept() {
        let sets = [("10.244.0.0/16", 24), ("fd01::/56", 64)]
            .map(|(cidr, size)| CidrSet::new(cidr, size).unwrap());
        let settings = ControllerSettings {
            cluster_cidrs: sets.into(),
            ..ControllerSettings::default()
        };
        let mut cluster = FakeCluster::with(&settings, 1, &[ServiceCidrController::NAME]);
        for (name, second, expected) in [
            ("a", "fd02::/108", READY),
            ("b", "fd01::/108", "Overlap"),
            ("c", "fe80::/108", "Overlap"),
        ] {
            cluster.put(
                CIDRS,
                json!({"metadata": {"name": name}, "spec": {"cidrs": ["10.1.0.0/24", second]}}),
            );
            cluster.settle();
            assert_eq!(reason(&cluster, name), expected, "{name}");
        }
        let spec = json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7", "fd02::7"]});
        cluster.put("services", json!({"metadata": {"name": "s"}, "spec": spec}));
        cluster.delete(CIDRS, "a");
        cluster.settle();
        cluster.advance(DELETION_GRACE);
        cluster.settle();
        assert_eq!(reason(&cluster, "a"), TERMINATING);
    }

    #[test]
    fn deleted_range_stays_while_a_service_needs_it() {
        let mut cluster = FakeCluster::new(1, &[ServiceCidrController::NAME]);
        add(&mut cluster, "a", "10.1.0.0/24");
        add(&mut cluster, "b", "10.1.0.0/16");
        cluster.put(
            "services",
            json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "10.1.0.7"}}),
        );
        for name in ["a", "b"] {
            cluster.delete(CIDRS, name);
            cluster.settle();
            assert_eq!(reason(&cluster, name), TERMINATING);
            cluster.advance(DELETION_GRACE);
            cluster.settle();
            assert_eq!(cluster.names(CIDRS), "b");
        }
        cluster.delete("services", "s");
        cluster.settle();
        assert_eq!(cluster.names(CIDRS), "");
    }
}
