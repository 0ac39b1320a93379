//! Creates the Service `kube-system/kube-dns`, by whose name programs such as nginx find the cluster DNS.
//!
//! It has no selector and no endpoints: each node answers on its address itself.

use std::net::Ipv4Addr;

use api::rbac::Rule;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{EventInfo, InvolvedObject, Plan, create};
use crate::framework::watches::Watches;

const NAMESPACE: &str = "kube-system";
const SERVICE: &str = "kube-dns";
/// Distance from the first address of the service CIDR to the tenth, on which nodes serve DNS, as with kubeadm.
const ADDRESS_OFFSET: u32 = 9;

/// Controller of the Service. It has one key.
pub struct DnsServiceController;

impl Controller for DnsServiceController {
    const NAME: &'static str = "dns-service-controller";
    const RULES: &'static [Rule] =
        &[Rule { group: "", resources: &["services"], verbs: &["create", "get", "list", "watch"] }];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Service>(|_, _| vec![Key::cluster(SERVICE)])
            .when(|change| change.is_created() || change.is_deleted());
    }

    fn reconcile(&self, cache: &Cache, _: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        // The Service of the API server has the first address of the service CIDR.
        let first = cache.named::<Service>("default", "kubernetes").and_then(|service| cluster_ip(service));
        let address =
            first.and_then(|first| first.to_bits().checked_add(ADDRESS_OFFSET)).map(Ipv4Addr::from_bits);
        let Some(address) = address else { return plan };
        let mut warn = |service: &Service, message: String| {
            plan.events.push(EventInfo::warning(&InvolvedObject::of(service), "DNSAddressConflict", message));
        };
        if let Some(service) = cache.named::<Service>(NAMESPACE, SERVICE) {
            if cluster_ip(service) != Some(address) {
                warn(
                    service,
                    format!(
                        "The cluster DNS has the address {address}; delete this Service to get one with it"
                    ),
                );
            }
        } else if let Some(holder) = cache.all::<Service>().find(|it| cluster_ip(it) == Some(address)) {
            let message = format!(
                "{address} is the address of the cluster DNS; delete this Service, so that {NAMESPACE}/{SERVICE} can be created"
            );
            warn(holder, message);
        } else {
            let port = |name: &str, protocol: &str| json!({"name": name, "protocol": protocol, "port": 53});
            let service = json!({
                "metadata": {"name": SERVICE, "namespace": NAMESPACE, "labels": {"k8s-app": SERVICE}},
                "spec": {"clusterIP": address, "ports": [port("dns", "UDP"), port("dns-tcp", "TCP")]},
            });
            plan.push_sequential(create::<Service>(Some(NAMESPACE), service).ignore_missing_or_existing());
        }
        plan
    }
}

fn cluster_ip(service: &Service) -> Option<Ipv4Addr> {
    service.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn service_is_created_when_its_address_is_free() {
        let mut cluster = FakeCluster::new(1, &[DnsServiceController::NAME]);
        for (name, address) in [("other", "10.96.0.10"), ("kubernetes", "10.96.0.1")] {
            let metadata = json!({"namespace": "default", "name": name});
            cluster.put("services", json!({"metadata": metadata, "spec": {"clusterIP": address}}));
        }
        cluster.settle();
        assert!(!cluster.names("services").contains(SERVICE));
        assert!(cluster.events.iter().any(|event| event.starts_with("DNSAddressConflict: 10.96.0.10 is")));
        cluster.delete("services", "other");
        cluster.settle();
        assert_eq!(cluster.names("services"), "kubernetes kube-dns");
        assert_eq!(cluster.list("services")[1]["spec"]["clusterIP"], "10.96.0.10");
    }

    #[test]
    fn service_with_another_address_is_reported() {
        let mut cluster = FakeCluster::new(1, &[DnsServiceController::NAME]);
        for (namespace, name, address) in
            [(NAMESPACE, SERVICE, "10.96.7.7"), ("default", "kubernetes", "10.96.0.1")]
        {
            let metadata = json!({"namespace": namespace, "name": name});
            cluster.put("services", json!({"metadata": metadata, "spec": {"clusterIP": address}}));
        }
        cluster.settle();
        assert!(cluster.events.iter().any(|event| event.contains("has the address 10.96.0.10")));
    }
}
