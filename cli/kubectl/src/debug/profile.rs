//! Profiles of `debug`: the privileges of its container (KEP-1441).

use clap::ValueEnum;
use serde_json::{Value, json};

use crate::printers::remove_fields;

/// Privileges of a container for debugging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// May trace processes. On a node: the host's namespaces, and its files in /host
    General,
    /// Satisfies the Pod Security Standard "baseline"
    Baseline,
    /// Satisfies the Pod Security Standard "restricted"
    Restricted,
    /// May configure the network and capture packets. On a node: the host's namespaces
    Netadmin,
    /// Privileged. On a node: the host's namespaces, and its files in /host
    Sysadmin,
}

// === impl Profile ===

impl Profile {
    /// Changes the security context of a container.
    pub fn apply(self, container: &mut Value, is_on_node: bool) {
        match self {
            Self::General if is_on_node => {}
            Self::General => add_capabilities(container, &["SYS_PTRACE"]),
            Self::Baseline => remove_fields(container, "", &["securityContext"]),
            Self::Restricted => {
                container["securityContext"] = json!({
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                    "runAsNonRoot": true,
                    "seccompProfile": {"type": "RuntimeDefault"},
                });
            }
            Self::Netadmin => add_capabilities(container, &["NET_ADMIN", "NET_RAW"]),
            Self::Sysadmin => container["securityContext"]["privileged"] = true.into(),
        }
    }

    /// Whether a pod for a node is in the host's network, PID and IPC namespaces.
    pub fn uses_host_namespaces(self) -> bool {
        matches!(self, Self::General | Self::Netadmin | Self::Sysadmin)
    }

    /// Whether a pod for a node mounts the host's root directory.
    pub fn mounts_host_root(self) -> bool {
        matches!(self, Self::General | Self::Sysadmin)
    }
}

fn add_capabilities(container: &mut Value, capabilities: &[&str]) {
    let added = &mut container["securityContext"]["capabilities"]["add"];
    let existing = added.as_array().cloned().unwrap_or_default();
    *added = existing
        .into_iter()
        .chain(capabilities.iter().map(|name| json!(name)))
        .collect();
}
