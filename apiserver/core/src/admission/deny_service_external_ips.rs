//! DenyServiceExternalIPs: rejects new external IPs of Services, unless the administrator has
//! allowed their network.
//!
//! All nodes send connections for an external IP to the Service. So whoever can create a Service
//! could intercept the cluster's traffic to any address (CVE-2020-8554).

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.writes(kinds::SERVICE),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, service: &Value) -> PlanResult<()> {
    let networks = &admission.call.state.config.allowed_external_ips;
    let is_allowed = |ip: &str| {
        ip.parse::<IpAddr>()
            .is_ok_and(|ip| networks.iter().any(|network| network.contains(&ip)))
    };

    let old_ips = external_ips(admission.attributes.old);
    let denied = external_ips(service)
        .into_iter()
        .find(|ip| !old_ips.contains(ip) && !is_allowed(ip));
    let Some(ip) = denied else { return Ok(()) };

    let prefix_length = if ip.contains(':') { 128 } else { 32 };
    let why = format!(
        "Use of external IPs is denied by admission control; use the type LoadBalancer, or start \
         the servers with --allow-external-ips {ip}/{prefix_length}"
    );
    Err(admission.forbidden(service, why))
}

fn external_ips(service: &Value) -> BTreeSet<&str> {
    items(&service["spec"]["externalIPs"])
        .iter()
        .filter_map(Value::as_str)
        .collect()
}
