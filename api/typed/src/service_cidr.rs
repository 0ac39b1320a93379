//! Accessors for ServiceCIDRs.

use std::net::IpAddr;

use api::component::service_cidr::{self, READY, TERMINATING};
use formats::cidr::{IpFamily, IpNet};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::condition::{self, Condition as _};
use crate::service::cluster_ips;

/// Returns the ranges: at most one for each IP family.
pub fn ranges(cidr: &ServiceCIDR) -> Vec<IpNet> {
    service_cidr::ranges(
        cidr.spec
            .iter()
            .flat_map(|spec| spec.cidrs.iter().flatten())
            .map(String::as_str),
    )
}

/// Returns the condition `Ready`.
pub fn ready_condition(cidr: &ServiceCIDR) -> Option<&Condition> {
    condition::find(cidr.status.as_ref()?.conditions.as_deref()?, READY)
}

/// Returns the ranges if Services can have addresses in them: the ServiceCIDR is ready, or was ready until its deletion.
pub fn served_ranges(cidr: &ServiceCIDR) -> Vec<IpNet> {
    let is_served =
        ready_condition(cidr).is_some_and(|ready| ready.is_true() || ready.reason == TERMINATING);
    if is_served { ranges(cidr) } else { Vec::new() }
}

/// Whether a cluster IP keeps the ranges of a `deleted` ServiceCIDR, because none of the `remaining` ranges has it.
pub fn needs_range(ip: IpAddr, deleted: &[IpNet], remaining: &[IpNet]) -> bool {
    covers(deleted, ip.into()) && !covers(remaining, ip.into())
}

/// Returns the ranges that a node serves in addition to the `configured` ones, in the families of these: sorted, and
/// without overlaps among them.
pub fn additional_ranges<'a>(
    cidrs: impl Iterator<Item = &'a ServiceCIDR>,
    configured: &[IpNet],
) -> Vec<IpNet> {
    additional(cidrs.flat_map(served_ranges), configured)
}

/// Returns the cluster IPs outside the `configured` ranges, in the form of [`additional_ranges`]. A node uses them while
/// it does not know the ServiceCIDRs.
pub fn additional_cluster_ips<'a>(
    services: impl Iterator<Item = &'a Service>,
    configured: &[IpNet],
) -> Vec<IpNet> {
    additional(services.flat_map(cluster_ips).map(IpNet::from), configured)
}

fn additional(ranges: impl Iterator<Item = IpNet>, configured: &[IpNet]) -> Vec<IpNet> {
    let ranges = ranges.filter(|range| IpFamily::of(*range).first(configured).is_some());
    IpNet::aggregate(&ranges.filter(|range| !covers(configured, *range)).collect())
}

fn covers(ranges: &[IpNet], part: IpNet) -> bool {
    ranges.iter().any(|range| range.contains(&part))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cluster_ips_outside_the_configured_range_are_additional() {
        let services = ["10.96.0.1", "None", "10.1.0.7"].map(|ip| -> Service {
            serde_json::from_value(json!({"spec": {"clusterIP": ip, "clusterIPs": [ip]}})).unwrap()
        });
        let ranges = additional_cluster_ips(services.iter(), &["10.96.0.0/16".parse().unwrap()]);
        assert_eq!(ranges, ["10.1.0.7/32".parse::<IpNet>().unwrap()]);
    }

    #[test]
    fn nodes_serve_ready_and_terminating_ranges() {
        let cidrs = [
            ("10.96.0.0/16", "True", ""),
            ("10.1.0.7/24", "True", ""),
            ("10.1.0.0/25", "True", ""),
            ("10.2.0.0/24", "False", TERMINATING),
            ("10.3.0.0/24", "False", "Overlap"),
        ];
        let cidrs = cidrs.map(|(range, status, reason)| -> ServiceCIDR {
            let conditions = [condition::standard(READY, status, reason, String::new())];
            let object =
                json!({"spec": {"cidrs": ["fd00::/108", range]}, "status": {"conditions": conditions}});
            serde_json::from_value(object).unwrap()
        });
        let ranges = additional_ranges(cidrs.iter(), &["10.96.0.0/16".parse().unwrap()]);
        assert_eq!(format!("{ranges:?}"), "[10.1.0.0/24, 10.2.0.0/24]");
        let ranges = additional_ranges(cidrs.iter(), &["fd01::/112".parse().unwrap()]);
        assert_eq!(format!("{ranges:?}"), "[fd00::/108]");
    }
}
