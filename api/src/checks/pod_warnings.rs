//! Warnings about pods and pod templates that are valid, but deprecated or probably a mistake. The source is
//! `pkg/api/pod/warnings.go` of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv6Addr;

use serde_json::Value;

use super::pod_annotations::{self, APP_ARMOR, CONTAINER_SECCOMP, POD_SECCOMP};
use super::scheduling::{self, PREFERRED, REQUIRED};
use super::{Field, FieldPath, volume_files};
use crate::field_error::quote;
use crate::json::fields::{entries, is_set, items, text};
use crate::quantity::Quantity;
use crate::{names, work};

/// Maximum number of warnings, and of earlier files or ports that each file or port is compared with.
const LIMIT: usize = 64;
const NULL_SELECTOR: &str = "a null labelSelector results in matching no pod";
const USE_SYSCTLS: &str = r#"non-functional in v1.11+; use the "sysctls" field instead"#;
const USE_SECCOMP_PROFILE: &str =
    r#"non-functional in v1.27+; use the "seccompProfile" field instead"#;

struct Warnings(Vec<String>);

/// Returns the warnings about a pod or pod template.
pub fn of(pod: Field<'_, '_>) -> Vec<String> {
    let mut warnings = Warnings(Vec::new());
    let spec = pod.get("spec");
    warnings.node_labels(spec);
    warnings.annotations(pod);
    spec.get("volumes")
        .items()
        .for_each(|volume| warnings.volume(volume));
    warnings.duplicates(spec.get("hostAliases"), "ip");
    warnings.duplicates(spec.get("imagePullSecrets"), "name");
    for secret in spec
        .get("imagePullSecrets")
        .items()
        .filter(|secret| !secret.has("name"))
    {
        warnings.add(&secret.field("name"), r#"invalid empty name """#);
    }
    warnings.fractional_bytes(spec.get("overhead"));
    spec.each_container(|container| warnings.container(container));
    warnings.ports(spec);
    let grace_period = spec.get("terminationGracePeriodSeconds");
    if grace_period.value.as_i64().is_some_and(i64::is_negative) {
        warnings.add(
            &grace_period,
            "must be >= 0; negative values are invalid and will be treated as 1",
        );
    }
    scheduling::each_pod_term(spec.get("affinity"), |term| warnings.null_selector(term));
    spec.get("dnsConfig")
        .get("nameservers")
        .items()
        .for_each(|server| warnings.address(server));
    spec.get("hostAliases")
        .items()
        .for_each(|alias| warnings.address(alias.get("ip")));
    warnings.0
}

/// Returns the warnings about a new pod.
pub fn of_pod(pod: &Value) -> Vec<String> {
    [of_name(pod, "the Pod's hostname"), of(Field::root(pod))].concat()
}

/// Warns about the name of a workload that its pods inherit.
pub fn of_workload_name(workload: &Value) -> Vec<String> {
    of_name(workload, "Pod names and hostnames")
}

fn of_name(object: &Value, used_in: &str) -> Vec<String> {
    const ADVICE: &str = "which can result in surprising behavior; a DNS label is recommended";
    match names::dns1123_label(text(&object["metadata"]["name"]))
        .join(" ")
        .as_str()
    {
        "" => Vec::new(),
        reasons => vec![format!(
            "metadata.name: this is used in {used_in}, {ADVICE}: [{reasons}]"
        )],
    }
}

fn node_label_deprecation(key: &str) -> Option<&'static str> {
    Some(match key {
        "beta.kubernetes.io/arch" => r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        "beta.kubernetes.io/os" => r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
        "beta.kubernetes.io/instance-type" => {
            r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#
        }
        "failure-domain.beta.kubernetes.io/region" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#
        }
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => {
            "deprecated since v1.22; use Taints and Tolerations instead"
        }
        "node-role.kubernetes.io/master" => {
            r#"use "node-role.kubernetes.io/control-plane" instead"#
        }
        _ => return None,
    })
}

fn volume_deprecation(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "gitRepo" => "deprecated in v1.11, and disabled by default in v1.33+",
        "photonPersistentDisk" => "deprecated in v1.11, non-functional in v1.16+",
        "scaleIO" => "deprecated in v1.16, non-functional in v1.22+",
        "flocker" | "quobyte" | "storageos" => "deprecated in v1.22, non-functional in v1.25+",
        "glusterfs" => "deprecated in v1.25, non-functional in v1.26+",
        "cephfs" | "rbd" => "deprecated in v1.28, non-functional in v1.31+",
        _ => return None,
    })
}

// === impl Warnings ===

impl Warnings {
    fn add(&mut self, path: &FieldPath<'_>, message: impl Display) {
        if self.0.len() < LIMIT {
            self.0.push(format!("{path}: {message}"));
        }
    }

    fn node_labels(&mut self, spec: Field<'_, '_>) {
        for (key, _) in entries(&spec.value["nodeSelector"]) {
            if let Some(message) = node_label_deprecation(key) {
                self.add(&spec.field("nodeSelector").entry(key), message);
            }
        }
        let affinity = spec.get("affinity");
        let affinity = affinity.get("nodeAffinity");
        affinity
            .get(REQUIRED)
            .get("nodeSelectorTerms")
            .items()
            .for_each(|term| self.node_term(term));
        affinity
            .get(PREFERRED)
            .items()
            .for_each(|weighted| self.node_term(weighted.get("preference")));
        for constraint in spec.get("topologySpreadConstraints").items() {
            self.node_label(constraint.get("topologyKey"));
            self.null_selector(constraint);
        }
    }

    fn node_term(&mut self, term: Field<'_, '_>) {
        for expression in term.get("matchExpressions").items() {
            self.node_label(expression.get("key"));
            for value in expression.get("values").items() {
                for reason in names::label_value(value.text()) {
                    self.add(
                        &value,
                        format_args!("{} is invalid, {reason}", value.text()),
                    );
                }
            }
        }
    }

    fn node_label(&mut self, key: Field<'_, '_>) {
        if let Some(message) = node_label_deprecation(key.text()) {
            self.add(&key, format_args!("{} is {message}", key.text()));
        }
    }

    fn null_selector(&mut self, term: Field<'_, '_>) {
        if !term.has("labelSelector") {
            self.add(&term.field("labelSelector"), NULL_SELECTOR);
        }
    }

    fn annotations(&mut self, pod: Field<'_, '_>) {
        let metadata = pod.get("metadata");
        let spec = pod.get("spec");
        let Some(annotations) = metadata.find("annotations") else {
            return;
        };
        let mut deprecated = |key: &str, message: &str| {
            if annotations.has(key) {
                self.add(&annotations.entry(key), message);
            }
        };
        deprecated(
            "scheduler.alpha.kubernetes.io/critical-pod",
            r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
        );
        deprecated("security.alpha.kubernetes.io/sysctls", USE_SYSCTLS);
        deprecated("security.alpha.kubernetes.io/unsafe-sysctls", USE_SYSCTLS);
        if !spec.get("securityContext").has("seccompProfile") {
            deprecated(POD_SECCOMP, USE_SECCOMP_PROFILE);
        }
        // The annotations of a pod have already been copied to the fields of its containers.
        let is_pod = pod.has("status");
        spec.each_container(|container| {
            let name = container.text_of("name");
            let context = container.get("securityContext");
            if !context.has("seccompProfile") {
                deprecated(&format!("{CONTAINER_SECCOMP}{name}"), USE_SECCOMP_PROFILE);
            }
            let profile = pod_annotations::app_armor_profile(annotations.value, name);
            if (is_pod || !context.has("appArmorProfile"))
                && profile.as_ref() != Some(&spec.value["securityContext"]["appArmorProfile"])
            {
                deprecated(
                    &format!("{APP_ARMOR}{name}"),
                    r#"deprecated since v1.30; use the "appArmorProfile" field instead"#,
                );
            }
        });
    }

    fn volume(&mut self, volume: Field<'_, '_>) {
        for (kind, source) in entries(volume.value) {
            let title = || {
                format!(
                    "volume {} ({})",
                    quote(volume.text_of("name")),
                    volume_files::describe(kind, source)
                )
            };
            if let Some(message) = volume_deprecation(kind) {
                self.add(&volume.field(kind), message);
            } else if kind == "ephemeral" {
                self.resources(volume.get(kind).get("volumeClaimTemplate").get("spec"));
            } else if kind == "projected" {
                let sources = items(&source["sources"]);
                if !sources.iter().all(is_set) {
                    self.0.push(format!("{} has no sources provided", title()));
                }
                self.overlapping_files(title, sources.iter().flat_map(entries));
            } else {
                self.overlapping_files(title, [("", source)].into_iter());
            }
        }
    }

    /// Warns if a file has the same path as another file, or as that file's directory. Only
    /// projected sources have a kind.
    fn overlapping_files<'v>(
        &mut self,
        title: impl Fn() -> String,
        sources: impl Iterator<Item = (&'v str, &'v Value)>,
    ) {
        let files: Vec<_> = sources
            .flat_map(|source| {
                volume_files::files(source.1)
                    .map(move |(path, content)| (path.trim_end_matches('/'), content, source))
            })
            .collect();
        let describe =
            |&(path, content, (kind, source)): &(&str, Option<&str>, (&str, &Value))| match content
            {
                _ if kind.is_empty() => quote(path),
                Some(content) => format!(
                    "{} ({} {content})",
                    quote(path),
                    volume_files::describe(kind, source)
                ),
                None => format!("{} ({})", quote(path), volume_files::describe(kind, source)),
            };
        let contains = |outer: &str, inner: &str| {
            inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        for (index, file) in files.iter().enumerate() {
            work::charge(index.min(LIMIT) * work::COMPARISON);
            for other in &files[..index.min(LIMIT)] {
                if self.0.len() < LIMIT && (contains(file.0, other.0) || contains(other.0, file.0))
                {
                    self.0.push(format!(
                        "{}: overlapping paths: {} with {}",
                        title(),
                        describe(file),
                        describe(other)
                    ));
                }
            }
        }
    }

    fn duplicates(&mut self, items: Field<'_, '_>, key: &str) {
        let mut seen = BTreeSet::new();
        for item in items.items().filter(|item| !seen.insert(item.text_of(key))) {
            self.add(
                &item.field(key),
                format_args!("duplicate {key} {}", quote(item.text_of(key))),
            );
        }
    }

    fn resources(&mut self, parent: Field<'_, '_>) {
        self.fractional_bytes(parent.get("resources").get("limits"));
        self.fractional_bytes(parent.get("resources").get("requests"));
    }

    fn fractional_bytes(&mut self, amounts: Field<'_, '_>) {
        for name in ["memory", "ephemeral-storage", "storage"] {
            if let Some(amount) =
                Quantity::from_json(&amounts.value[name]).filter(|amount| !amount.is_whole())
            {
                self.add(
                    &amounts.entry(name),
                    format_args!(
                        "fractional byte value \"{amount}\" is invalid, must be an integer"
                    ),
                );
            }
        }
    }

    fn container(&mut self, container: Field<'_, '_>) {
        self.resources(container);
        let mut seen = BTreeSet::new();
        for variable in container
            .get("env")
            .items()
            .filter(|variable| !seen.insert(variable.text_of("name")))
        {
            let name = variable.text_of("name");
            let value = variable.text_of("value");
            // A definition such as `PATH=$(PATH):/opt` extends the previous one.
            let reference = format!("$({name})");
            if value == reference || !value.contains(&reference) {
                let name = quote(name);
                self.add(
                    &variable,
                    format_args!(
                        "hides previous definition of {name}, which may be dropped when using apply"
                    ),
                );
            }
        }
    }

    fn ports(&mut self, spec: Field<'_, '_>) {
        let mut by_number: BTreeMap<_, Vec<(&str, Option<i64>, String)>> = BTreeMap::new();
        let mut by_name = BTreeMap::new();
        spec.each_container(|container| {
            for port in container.get("ports").items() {
                let [name, protocol, ip] = ["name", "protocol", "hostIP"].map(|field| port.text_of(field));
                let number = &port.value["containerPort"];
                let host = port.value["hostPort"].as_i64();
                if !ip.is_empty() && host.is_none() {
                    let fields = format!(
                        "Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{ip}"
                    );
                    self.add(&port, format_args!("hostIP set without hostPort: {{{fields}}}"));
                }
                let others = by_number.entry((number.as_i64(), protocol)).or_default();
                for (other_ip, other_host, other) in others.iter().take(LIMIT) {
                    let problem = match host == *other_host {
                        true if ip == *other_ip => "duplicate",
                        _ if host.is_none() || other_host.is_none() => "overlapping",
                        true if ip.is_empty() || other_ip.is_empty() => "dangerously ambiguous",
                        _ => continue,
                    };
                    self.add(&port, format_args!("{problem} port definition with {other}"));
                }
                others.push((ip, host, port.to_string()));
                if let Some(other) = by_name.get(name) {
                    let effect = "services and probes that select ports by name will use";
                    self.add(
                        &port,
                        format_args!("duplicate port name \"{name}\" with {other}, {effect} {other}"),
                    );
                } else if !name.is_empty() {
                    by_name.insert(name, port.to_string());
                }
            }
        });
    }

    fn address(&mut self, address: Field<'_, '_>) {
        let text = address.text();
        if let Some(ip) = text
            .parse::<Ipv6Addr>()
            .ok()
            .filter(|ip| ip.to_string() != text)
        {
            self.add(
                &address,
                format_args!(
                    "IPv6 address \"{text}\" should be in RFC 5952 canonical format (\"{ip}\")"
                ),
            );
        }
    }
}
