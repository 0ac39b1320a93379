//! DenyServiceExternalIPs: rejects new external IPs of Services, unless the administrator has allowed their network.
//!
//! All nodes send connections for an external IP to the Service. So whoever can create a Service could intercept the
//! cluster's traffic to any address (CVE-2020-8554).

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin =
    Plugin { handles: |admission| admission.writes(kinds::SERVICE), validate, ..Plugin::NO_OP };

fn validate(admission: &mut Admission<'_>, service: &Value) -> PlanResult<()> {
    let networks = &admission.call.state.config.allowed_external_ips;
    let is_allowed =
        |ip: &str| ip.parse::<IpAddr>().is_ok_and(|ip| networks.iter().any(|network| network.contains(&ip)));
    match external_ips(service).difference(&external_ips(admission.attributes.old)).find(|ip| !is_allowed(ip))
    {
        None => Ok(()),
        Some(ip) => {
            let prefix = if ip.contains(':') { 128 } else { 32 };
            let why = format!(
                "Use of external IPs is denied by admission control; use the type LoadBalancer, or start the servers with --allow-external-ips {ip}/{prefix}"
            );
            Err(admission.forbidden(service, why))
        }
    }
}

fn external_ips(service: &Value) -> BTreeSet<&str> {
    items(&service["spec"]["externalIPs"]).iter().filter_map(Value::as_str).collect()
}
