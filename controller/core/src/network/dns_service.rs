//! Creates the Service `kube-system/kube-dns`, by whose name programs such as nginx find the cluster DNS.
//!
//! It has no selector and no endpoints: each node answers on its address itself.

use std::net::Ipv4Addr;

use api::rbac::Rule;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{Plan, create};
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
        if cache.named::<Service>(NAMESPACE, SERVICE).is_some() {
            return plan;
        }
        // The Service of the API server has the first address of the service CIDR.
        let first = cache.named::<Service>("default", "kubernetes").and_then(|service| cluster_ip(service));
        let address =
            first.and_then(|first| first.to_bits().checked_add(ADDRESS_OFFSET)).map(Ipv4Addr::from_bits);
        let is_free =
            |address: &Ipv4Addr| cache.all::<Service>().all(|other| cluster_ip(other) != Some(*address));
        if let Some(address) = address.filter(is_free) {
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
        cluster.delete("services", "other");
        cluster.settle();
        assert_eq!(cluster.names("services"), "kubernetes kube-dns");
        assert_eq!(cluster.list("services")[1]["spec"]["clusterIP"], "10.96.0.10");
    }
}
