//! Checks of the `baseline` level, which prevents known privilege escalations.

use std::collections::BTreeSet;

use crate::json::fields::{entries, items, text};
use serde_json::Value;

use super::checks::{
    PodView, Violation, bad_values, name, pluralize, quoted, strings, uses, violated_by, violation,
    with_names,
};

const CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

/// Sysctls that affect only the pod, with the minor version from which they are allowed.
const SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

/// Allows only the AppArmor profile of the container runtime, or a local one of the node.
pub(super) fn app_armor(pod: &PodView<'_>) -> Option<Violation> {
    let (own, containers, values) = bad_values(pod, |context| {
        let kind = context["appArmorProfile"]["type"].as_str()?;
        (!matches!(kind, "RuntimeDefault" | "Localhost")).then_some(kind)
    });
    let allowed =
        |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotations: BTreeSet<String> = entries(pod.annotations)
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(key, value)| key.starts_with(APP_ARMOR) && !allowed(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let mut setters: Vec<String> = pod.offenders(own, &containers).into_iter().collect();
    if !annotations.is_empty() {
        setters.push(pluralize("annotation", "annotations", annotations.len()).to_owned());
    }
    if setters.is_empty() {
        return None;
    }
    let values: Vec<&str> = values
        .into_iter()
        .chain(annotations.iter().map(String::as_str))
        .collect();
    let reason = pluralize(
        "forbidden AppArmor profile",
        "forbidden AppArmor profiles",
        values.len(),
    );
    let setters = setters.join(" and ");
    violation(
        reason,
        format!(
            "{setters} must not set AppArmor profile type to {}",
            quoted(values)
        ),
    )
}

/// Rejects capabilities beyond the default set of containers.
pub(super) fn capabilities(pod: &PodView<'_>) -> Option<Violation> {
    let (containers, added) = pod.find_in_containers(|container| {
        let added = strings(&container["securityContext"]["capabilities"]["add"]);
        added
            .filter(|capability| !CAPABILITIES.contains(capability))
            .collect()
    });
    let text = format!(
        "must not include {} in securityContext.capabilities.add",
        quoted(added)
    );
    violated_by(&containers, "non-default capabilities", &text)
}

pub(super) fn host_namespaces(pod: &PodView<'_>) -> Option<Violation> {
    let shared: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| pod.spec[*field] == true)
        .map(|field| format!("{field}=true"))
        .collect();
    (!shared.is_empty()).then(|| Violation {
        reason: "host namespaces",
        detail: shared.join(", "),
    })
}

/// Rejects interfaces on the LAN, which bypass NetworkPolicies. Kubernetes has no such check.
pub(super) fn networks(pod: &PodView<'_>) -> Option<Violation> {
    let networks = text(&pod.annotations[cni_core::NETWORKS]).trim();
    let detail = || format!("annotation {}={networks}", cni_core::NETWORKS);
    (!networks.is_empty()).then(|| Violation {
        reason: "interfaces on the LAN",
        detail: detail(),
    })
}

pub(super) fn host_path(pod: &PodView<'_>) -> Option<Violation> {
    let volumes: Vec<&str> = items(&pod.spec["volumes"])
        .iter()
        .filter(|volume| volume["hostPath"].is_object())
        .map(name)
        .collect();
    (!volumes.is_empty()).then(|| Violation {
        reason: "hostPath volumes",
        detail: with_names("volume", &volumes),
    })
}

pub(super) fn host_ports(pod: &PodView<'_>) -> Option<Violation> {
    let (containers, ports) = pod.find_in_containers(|container| {
        let used = items(&container["ports"])
            .iter()
            .filter_map(|port| port["hostPort"].as_u64());
        used.filter(|port| *port != 0)
            .map(|port| port.to_string())
            .collect::<Vec<String>>()
    });
    let uses = uses(containers.len(), "hostPort", ports.len());
    let ports: Vec<String> = ports.into_iter().collect();
    violated_by(
        &containers,
        "hostPort",
        &format!("{uses} {}", ports.join(", ")),
    )
}

/// Rejects probes and lifecycle hooks that connect to another host than the pod.
pub(super) fn probe_hosts(pod: &PodView<'_>) -> Option<Violation> {
    let (mut containers, hosts) = pod.find_in_containers(|container| {
        let hooks = &container["lifecycle"];
        let handlers = [
            &container["livenessProbe"],
            &container["readinessProbe"],
            &container["startupProbe"],
            &hooks["postStart"],
            &hooks["preStop"],
        ];
        let hosts = handlers
            .into_iter()
            .flat_map(|handler| [&handler["httpGet"]["host"], &handler["tcpSocket"]["host"]]);
        hosts
            .map(text)
            .filter(|host| !host.is_empty())
            .collect::<Vec<&str>>()
    });
    containers.sort_unstable();
    containers.dedup();
    let uses = uses(containers.len(), "probe or lifecycle host", hosts.len());
    violated_by(
        &containers,
        "probe or lifecycle host",
        &format!("{uses} {}", quoted(hosts)),
    )
}

pub(super) fn privileged(pod: &PodView<'_>) -> Option<Violation> {
    let containers =
        pod.containers_where(|container| container["securityContext"]["privileged"] == true);
    violated_by(
        &containers,
        "privileged",
        "must not set securityContext.privileged=true",
    )
}

/// Rejects a `procMount` that unmasks `/proc`.
pub(super) fn proc_mount(pod: &PodView<'_>) -> Option<Violation> {
    let (containers, kinds) = pod.find_in_containers(|container| {
        let kind = container["securityContext"]["procMount"]
            .as_str()
            .filter(|kind| *kind != "Default");
        Vec::from_iter(kind)
    });
    let text = format!(
        "must not set securityContext.procMount to {}",
        quoted(kinds)
    );
    violated_by(&containers, "procMount", &text)
}

pub(super) fn se_linux(pod: &PodView<'_>) -> Option<Violation> {
    const TYPES: [&str; 4] = ["", "container_t", "container_init_t", "container_kvm_t"];
    let mut types = BTreeSet::new();
    let mut user = false;
    let mut role = false;
    let mut is_bad = |context: &Value| {
        let option = |field: &str| {
            context["seLinuxOptions"][field]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let kind = option("type");
        let has_user = !option("user").is_empty();
        let has_role = !option("role").is_empty();
        let bad_type =
            !TYPES.contains(&kind.as_str()) && (kind != "container_engine_t" || pod.minor < 31);
        (user, role) = (user | has_user, role | has_role);
        if bad_type {
            types.insert(kind);
        }
        bad_type || has_user || has_role
    };
    let own = is_bad(pod.security());
    let containers = pod.containers_where(|container| is_bad(&container["securityContext"]));
    let setters = pod.offenders(own, &containers)?;
    let mut data = Vec::new();
    if !types.is_empty() {
        let types: Vec<&str> = types.iter().map(String::as_str).collect();
        data.push(with_names("type", &types));
    }
    data.extend(user.then(|| "user may not be set".to_owned()));
    data.extend(role.then(|| "role may not be set".to_owned()));
    violation(
        "seLinuxOptions",
        format!(
            "{setters} set forbidden securityContext.seLinuxOptions: {}",
            data.join("; ")
        ),
    )
}

/// Checks the annotations that set seccomp profiles before the field `seccompProfile` existed.
pub(super) fn seccomp_annotations(pod: &PodView<'_>) -> Option<Violation> {
    let allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let keys = pod
        .containers()
        .map(|container| format!("{SECCOMP_CONTAINER}{}", name(container)));
    let forbidden: BTreeSet<String> = std::iter::once(SECCOMP_POD.to_owned())
        .chain(keys)
        .filter_map(|key| {
            let value = pod.annotations.get(&key)?.as_str()?;
            (!allowed(value)).then(|| format!("{key}={value:?}"))
        })
        .collect();
    (!forbidden.is_empty()).then(|| Violation {
        reason: "seccompProfile",
        detail: format!(
            "forbidden {} {}",
            pluralize("annotation", "annotations", forbidden.len()),
            forbidden.iter().cloned().collect::<Vec<_>>().join(", ")
        ),
    })
}

/// Returns the seccomp profile type of a security context, unless the profile is an allowed one.
fn unconfined(context: &Value) -> Option<&str> {
    let profile = context
        .get("seccompProfile")
        .filter(|profile| profile.is_object())?;
    let kind = profile["type"].as_str().unwrap_or_default();
    (!matches!(kind, "RuntimeDefault" | "Localhost")).then_some(kind)
}

pub(super) fn seccomp(pod: &PodView<'_>) -> Option<Violation> {
    let (own, containers, values) = bad_values(pod, unconfined);
    let setters = pod.offenders(own, &containers)?;
    let values = quoted(values);
    violation(
        "seccompProfile",
        format!("{setters} must not set securityContext.seccompProfile.type to {values}"),
    )
}

/// Rejects the sysctls that the version of the rules does not allow.
pub(super) fn sysctls(pod: &PodView<'_>) -> Option<Violation> {
    let allowed = |sysctl: &str| {
        SYSCTLS
            .iter()
            .any(|(name, since)| *name == sysctl && *since <= pod.minor)
    };
    let forbidden: Vec<&str> = items(&pod.security()["sysctls"])
        .iter()
        .map(name)
        .filter(|sysctl| !allowed(sysctl))
        .collect();
    (!forbidden.is_empty()).then(|| Violation {
        reason: "forbidden sysctls",
        detail: forbidden.join(", "),
    })
}

/// Rejects HostProcess containers, which run directly on a Windows node.
pub(super) fn host_process(pod: &PodView<'_>) -> Option<Violation> {
    let is_bad = |context: &Value| context["windowsOptions"]["hostProcess"] == true;
    let containers = pod.containers_where(|container| is_bad(&container["securityContext"]));
    let setters = pod.offenders(is_bad(pod.security()), &containers)?;
    violation(
        "hostProcess",
        format!("{setters} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}
