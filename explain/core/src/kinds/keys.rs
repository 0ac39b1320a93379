//! The cluster's own keys: the expiry of its CA, and rotations that wait for a host.

use admin_types::certificates::validity;
use explain_types::{Finding, Fix, ObjectId, Verdict, expiry};

use super::scheduling::enumerate;
use crate::context::Context;

pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    // The check of the servers reports it if they are unknown.
    let Ok(plane) = cx.control_plane() else {
        return Vec::new();
    };
    let id = |name| ObjectId::part("Key", name);
    let mut findings = Vec::new();

    if let Some((start, end)) = validity(&plane.ca) {
        let verdict = expiry::verdict(start, end, cx.now());
        let finding = Finding::new(
            verdict,
            "CertificateExpiry",
            id("ca"),
            expiry::text(end, cx.now()),
        );
        let fix = Fix::guess("replace the CA").command("orlop key rotate ca");
        findings.push(finding.optional_fix((verdict != Verdict::Healthy).then_some(fix)));
    }

    let keys = &plane.keys;
    for (name, key) in [
        ("ca", &keys.ca),
        ("service-account", &keys.token_key),
        ("encryption", &keys.store_key),
    ] {
        if !key.blocked_by.is_empty() {
            let hosts = enumerate(key.blocked_by.iter().map(String::as_str));
            findings.push(Finding::starting(
                "Rotating",
                id(name),
                format!("is not in use yet on {hosts}"),
            ));
        } else if name != "ca" {
            findings.push(Finding::healthy(
                "InUse",
                id(name),
                "is in use on all servers",
            ));
        }
    }
    findings
}
