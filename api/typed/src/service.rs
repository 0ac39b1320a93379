//! Accessors for Services.

use std::net::IpAddr;

use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Service;

/// Returns the cluster IPs, the primary one first. A headless Service has none.
pub fn cluster_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let ips = service.spec.iter().flat_map(|spec| {
        spec.cluster_ips
            .as_deref()
            .filter(|ips| !ips.is_empty())
            .unwrap_or(spec.cluster_ip.as_slice())
    });
    ips.filter_map(|ip| ip.parse().ok())
}

/// Returns the IP families, the primary one first. Without `spec.ipFamilies` the result is the
/// family of the cluster IP, or else IPv4.
pub fn ip_families(service: &Service) -> Vec<IpFamily> {
    let names = service
        .spec
        .iter()
        .flat_map(|spec| spec.ip_families.iter().flatten());
    let mut families: Vec<IpFamily> = names.filter_map(|name| IpFamily::from_name(name)).collect();
    if families.is_empty() {
        families.push(
            cluster_ips(service)
                .next()
                .map_or(IpFamily::V4, IpFamily::of),
        );
    }
    families
}
