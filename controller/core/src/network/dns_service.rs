//! Creates the Service `kube-system/kube-dns`, by whose name programs such as nginx find the
//! cluster DNS.
//!
//! It has no selector and no endpoints: each node answers on its addresses itself.

use std::net::IpAddr;

use api::component::service_cidr::{DEFAULT_NAME, dns_address};
use api::rbac::{READ, Rule};
use api_typed::service::cluster_ips;
use api_typed::service_cidr::ranges;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{EventInfo, Plan, create};
use crate::framework::watches::Watches;

const NAMESPACE: &str = "kube-system";
const SERVICE: &str = "kube-dns";

/// Controller of the Service. It has one key.
pub struct DnsServiceController;

impl Controller for DnsServiceController {
    const NAME: &'static str = "dns-service-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["services"], &["create", "get", "list", "watch"]),
        rule("networking.k8s.io", &["servicecidrs"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Service>(|_, _| vec![Key::cluster(SERVICE)])
            .when(|change| {
                change.is_created()
                    || change.is_deleted()
                    || change.differs(|service| cluster_ips(service).count())
            })
            .maps::<ServiceCIDR>(|_, _| vec![Key::cluster(SERVICE)]);
    }

    fn reconcile(&self, cache: &Cache, _: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let default = cache.get::<ServiceCIDR>(&Key::cluster(DEFAULT_NAME));
        let addresses: Vec<IpAddr> = default
            .into_iter()
            .flat_map(|cidr| ranges(cidr))
            .filter_map(dns_address)
            .collect();
        let Some(primary) = addresses.first() else {
            return plan;
        };

        let conflict = |service: &Service, message: String| {
            EventInfo::warning(service, "DNSAddressConflict", message)
        };

        // The addresses of an existing Service are not changed, so only report a mismatch.
        if let Some(service) = cache.named::<Service>(NAMESPACE, SERVICE) {
            let missing = addresses
                .iter()
                .find(|address| !cluster_ips(service).any(|ip| ip == **address));
            if let Some(address) = missing {
                let message = format!(
                    "The cluster DNS has the address {address}; delete this Service to get one \
                     with it"
                );
                plan.events.push(conflict(service, message));
            }
            return plan;
        }

        for service in cache.all::<Service>() {
            if let Some(address) = cluster_ips(service).find(|ip| addresses.contains(ip)) {
                let message = format!(
                    "{address} is the address of the cluster DNS; delete this Service, so that \
                     {NAMESPACE}/{SERVICE} can be created"
                );
                plan.events.push(conflict(service, message));
                return plan;
            }
        }

        let policy = if addresses.len() > 1 {
            "RequireDualStack"
        } else {
            "SingleStack"
        };
        let service = json!({
            "metadata": {"name": SERVICE, "namespace": NAMESPACE, "labels": {"k8s-app": SERVICE}},
            "spec": {
                "clusterIP": primary,
                "clusterIPs": addresses,
                "ipFamilyPolicy": policy,
                "ports": [
                    {"name": "dns", "protocol": "UDP", "port": 53},
                    {"name": "dns-tcp", "protocol": "TCP", "port": 53},
                ],
            },
        });
        Plan::with_write(create::<Service>(Some(NAMESPACE), service).ignore_missing_or_existing())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    /// Returns a dual-stack cluster with one Service.
    fn cluster(namespace: &str, name: &str, address: &str) -> FakeCluster {
        let mut cluster = FakeCluster::new(1, &[DnsServiceController::NAME]);
        let metadata = json!({"namespace": namespace, "name": name});
        cluster.put(
            "services",
            json!({"metadata": metadata, "spec": {"clusterIP": address}}),
        );
        let spec = json!({"cidrs": ["10.96.0.0/16", "fd00::/112"]});
        cluster.put(
            "servicecidrs",
            json!({"metadata": {"name": DEFAULT_NAME}, "spec": spec}),
        );
        cluster.settle();
        cluster
    }

    #[test]
    fn service_is_created_when_its_addresses_are_free() {
        let mut cluster = cluster("default", "other", "fd00::a");
        assert!(!cluster.names("services").contains(SERVICE));
        assert!(
            cluster
                .events
                .iter()
                .any(|event| event.starts_with("DNSAddressConflict: fd00::a is"))
        );
        cluster.delete("services", "other");
        cluster.settle();
        assert_eq!(cluster.names("services"), SERVICE);
        assert_eq!(
            cluster.list("services")[0]["spec"]["clusterIPs"],
            json!(["10.96.0.10", "fd00::a"])
        );
    }

    #[test]
    fn service_with_another_address_is_reported() {
        let cluster = cluster(NAMESPACE, SERVICE, "10.96.7.7");
        assert!(
            cluster
                .events
                .iter()
                .any(|event| event.contains("has the address 10.96.0.10"))
        );
    }
}
