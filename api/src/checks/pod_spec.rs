//! Checks the spec of pods and pod templates, like `ValidatePodSpec` of Kubernetes with default feature gates.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::{
    ErrorList, Field, FieldPath, annotations, containers, labels, pod_annotations, pod_os,
    pod_security_context, resources, scheduling, volumes,
};
use crate::json::fields::{is_set, items, text};
use crate::names;

const MAX_HOSTNAME_OVERRIDE_BYTES: usize = 64;
const MAX_NAMESERVERS: usize = 3;
const MAX_SEARCH_PATHS: usize = 32;
const MAX_SEARCH_LIST_BYTES: usize = 2048;

/// Checks a pod. Some rules do not apply to templates, because admission completes the pods that are made from them.
pub fn check_pod(pod: &Value, errors: &mut ErrorList) {
    let pod = Field::root(pod);
    let metadata = pod.get("metadata");
    let spec = pod.get("spec");
    pod_annotations::check(metadata.get("annotations"), spec, errors);
    check_spec(spec, metadata.value, errors);
    if !spec.has("serviceAccountName") {
        for volume in spec.get("volumes").items() {
            for source in volume.get("projected").get("sources").items() {
                source.get("serviceAccountToken").forbid(
                    "must not be specified when serviceAccountName is not set",
                    errors,
                );
            }
        }
    }
    spec.each_container(|container| {
        let image = container.get("image");
        if image.text().trim() != image.text() {
            image.invalid("must not have leading or trailing whitespace", errors);
        }
    });
}

/// Checks a pod template.
pub fn check_template(template: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    // Kubernetes omits `metadata` in these paths.
    let metadata = Field::new(&template["metadata"], path);
    let template = Field::new(template, path);
    let annotations = metadata.get("annotations");
    let spec = template.get("spec");
    labels::check(&metadata.value["labels"], &path.field("labels"), errors);
    annotations::check(annotations.value, &annotations, errors);
    pod_annotations::check(annotations, spec, errors);
    check_spec(spec, &Value::Null, errors);
    pod_annotations::check_profiles_match(template, errors);
    spec.get("ephemeralContainers")
        .forbid("ephemeral containers not allowed in pod template", errors);
}

/// Checks a spec. `metadata` is the pod's metadata, or null for a template.
fn check_spec(spec: Field<'_, '_>, metadata: &Value, errors: &mut ErrorList) {
    let volumes = volumes::check(spec.get("volumes"), text(&metadata["name"]), errors);
    let claims = resources::check_pod_claims(spec.get("resourceClaims"), metadata, errors);
    containers::check(
        &containers::PodContext {
            spec,
            volumes,
            claims: &claims,
        },
        errors,
    );
    resources::check_pod_level(spec, &claims, errors);
    spec.get("restartPolicy")
        .require_one_of(&["Always", "OnFailure", "Never"], errors);
    spec.get("dnsPolicy").require_one_of(
        &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"],
        errors,
    );
    pod_security_context::check_pod(spec, errors);
    scheduling::check(spec, errors);
    check_dns(spec, errors);
    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType")
            .check(names::qualified_name, errors);
    }
    let mut gates = BTreeSet::new();
    for gate in spec.get("schedulingGates").items() {
        gate.get("name")
            .at(&gate)
            .check(names::qualified_name, errors);
        gate.get("name").at(&gate).unique(&mut gates, errors);
    }
    check_host_namespaces(spec, errors);
    check_host_names(spec, errors);
    for name in [
        "serviceAccountName",
        "nodeName",
        "priorityClassName",
        "runtimeClassName",
    ] {
        spec.get(name).check(names::dns1123_subdomain, errors);
    }
    spec.get("activeDeadlineSeconds").in_range(
        1..=i32::MAX.into(),
        "must be between 1 and 2147483647, inclusive",
        errors,
    );
    if let Some(policy) = spec.find("preemptionPolicy") {
        policy.require_one_of(&["PreemptLowerPriority", "Never"], errors);
    }
    pod_os::check(spec, errors);
}

fn check_dns(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    let searches = config.get("searches");
    if spec.text_of("dnsPolicy") == "None" && !is_set(servers.value) {
        return match config.value {
            Value::Null => {
                errors.required(&config, "must provide `dnsConfig` when `dnsPolicy` is None")
            }
            _ => errors.required(
                &servers,
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            ),
        };
    }
    if items(servers.value).len() > MAX_NAMESERVERS {
        servers.invalid(
            format!("must not have more than {MAX_NAMESERVERS} nameservers"),
            errors,
        );
    }
    servers
        .items()
        .for_each(|server| check_ip(server.value, &server, errors));
    if items(searches.value).len() > MAX_SEARCH_PATHS {
        searches.invalid(
            format!("must not have more than {MAX_SEARCH_PATHS} search paths"),
            errors,
        );
    }
    if searches
        .items()
        .map(|search| search.text().len() + 1)
        .sum::<usize>()
        > MAX_SEARCH_LIST_BYTES + 1
    {
        let detail = format!(
            "must not have more than {MAX_SEARCH_LIST_BYTES} characters (including spaces) in the search list"
        );
        searches.invalid(detail, errors);
    }
    for search in searches.items().filter(|search| search.text() != ".") {
        let domain = search.text().strip_suffix('.').unwrap_or(search.text());
        errors.reasons(&search, domain, names::dns_search_domain(domain));
    }
    for option in config
        .get("options")
        .items()
        .filter(|option| !option.has("name"))
    {
        errors.required(&option, "must not be empty");
    }
}

/// Checks an IP address. Forms that programs read in different ways are invalid (KEP-4858).
pub fn check_ip(value: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let address = text(value);
    let is_octet = |part: &str| !part.starts_with('+') && part.parse::<u8>().is_ok();
    let detail = match address.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => return,
        Ok(_) => "must not be an IPv4-mapped IPv6 address",
        Err(_) if address.split('.').count() == 4 && address.split('.').all(is_octet) => {
            "must not have leading 0s"
        }
        Err(_) => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
    };
    errors.invalid(path, address, detail);
}

/// Checks which namespaces of the host the pod uses. As in Kubernetes, two fields are reported with a capital letter.
fn check_host_namespaces(spec: Field<'_, '_>, errors: &mut ErrorList) {
    if spec.value["hostPID"] == true && spec.value["shareProcessNamespace"] == true {
        spec.get("shareProcessNamespace").invalid(
            "ShareProcessNamespace and HostPID cannot both be enabled",
            errors,
        );
    }
    if spec.value["hostUsers"] != false {
        return;
    }
    let detail = "when `hostUsers` is false";
    for (name, shown) in [
        ("hostNetwork", "hostNetwork"),
        ("hostPID", "HostPID"),
        ("hostIPC", "HostIPC"),
    ] {
        if spec.value[name] == true {
            errors.forbidden(&spec.field(shown), detail);
        }
    }
    spec.each_container(|container| {
        container.get("volumeDevices").forbid(detail, errors);
    });
}

fn check_host_names(spec: Field<'_, '_>, errors: &mut ErrorList) {
    if let Some(name) = spec.find("hostnameOverride") {
        for other in ["setHostnameAsFQDN", "hostNetwork"]
            .into_iter()
            .filter(|other| spec.value[other] == true)
        {
            errors.forbidden(&name, format!("may not be specified when {other} is true"));
        }
        name.max_bytes(MAX_HOSTNAME_OVERRIDE_BYTES, errors);
        name.check(names::dns1123_subdomain, errors);
    }
    spec.get("hostname").check(names::dns1123_label, errors);
    spec.get("subdomain").check(names::dns1123_label, errors);
    for alias in spec.get("hostAliases").items() {
        check_ip(&alias.value["ip"], &alias.field("ip"), errors);
        alias
            .get("hostnames")
            .items()
            .for_each(|name| name.check(names::dns1123_subdomain, errors));
    }
}
