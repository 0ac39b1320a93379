//! The settings of a service that belong to its pod, not to its container.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::component::nvidia;
use api::names::{is_dns1123_label, is_dns1123_subdomain, is_qualified_name};
use api_typed::annotations::{DOCKER_DNS, HOST_GATEWAY};
use api_typed::app::{APP_LABEL, SERVICE_LABEL};
use compose_model::Service;
use cri::sysctls::safe_sysctl_path;
use serde_json::json;

use crate::context::{Context, Key, seconds};
use crate::member::Member;
use crate::names::service_label;
use crate::storage::Storage;
use crate::template::Template;
use crate::workload::{Kind, Workload, joined_service};
use crate::{container, identity, mounts};

/// Docker's default of `stop_grace_period`, in seconds.
const GRACE_PERIOD: i32 = 10;
/// Number of name servers that a resolver asks after the cluster's.
const MAX_NAME_SERVERS: usize = 2;
const MAX_HOSTNAME: usize = 64;

/// Returns the pod template of a workload, without its networks and its placement.
pub(crate) fn template(
    cx: &mut Context<'_>,
    storage: &Storage<'_>,
    members: &BTreeMap<&str, Member<'_>>,
    workload: &Workload<'_, '_>,
) -> Template {
    let services = || workload.members.iter().map(|member| member.service);
    let grace_period = services()
        .map(|service| service.stop_grace_period.map_or(GRACE_PERIOD, seconds))
        .max();
    let restart_policy = match workload.kind {
        Kind::Job { retries: Some(_) } => Some("Never"),
        Kind::Job { retries: None } => Some("OnFailure"),
        Kind::Deployment | Kind::DaemonSet => None,
    };

    let spec = json!({
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "restartPolicy": restart_policy,
        "terminationGracePeriodSeconds": grace_period,
    });
    let mut template = Template {
        spec,
        ..Template::default()
    };
    template
        .labels
        .insert(APP_LABEL.to_owned(), cx.options.name.clone());
    template.labels.insert(
        SERVICE_LABEL.to_owned(),
        service_label(&workload.main.service.name),
    );

    let on_host = workload.network_mode() == "host";
    for member in &workload.members {
        let service = member.service;
        let key = Key::of(member.service);
        let mounts = mounts::add(cx, storage, members, member, &mut template);
        container::add(cx, workload, member, &mounts, &mut template);
        template
            .annotations
            .extend(annotations(cx, &key.at("labels"), &service.labels));
        template.annotations.extend(annotations(
            cx,
            &key.at("annotations"),
            &service.annotations,
        ));
        add_namespaces(cx, service, &mut template);
        add_hostname(cx, service, on_host, &mut template);
        add_resolver(cx, service, &mut template);
        add_sysctls(cx, service, on_host, &mut template);
        add_runtime(cx, service, &mut template);
    }

    identity::resolve_own_names(workload, &mut template);
    if !on_host {
        template
            .annotations
            .insert(DOCKER_DNS.to_owned(), "true".to_owned());
    }
    template
}

/// Returns Docker's labels as annotations: their values are too long for Kubernetes' labels.
pub(crate) fn annotations(
    cx: &mut Context<'_>,
    key: &Key<'_>,
    labels: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let is_traefik = |name: &str| name.starts_with("traefik.");
    if labels.keys().any(|name| is_traefik(name)) {
        cx.warn(key, "Traefik's labels route no requests; set x-orlop.host");
    }

    let mut annotations = labels.clone();
    annotations.retain(|name, _| {
        let is_valid = is_qualified_name(&name.to_ascii_lowercase());
        if !is_valid && !is_traefik(name) {
            cx.warn(
                &key.at(name),
                "is ignored: a name has at most 63 letters, digits, '-', '_' and '.'",
            );
        }
        is_valid
    });
    annotations
}

fn add_runtime(cx: &mut Context<'_>, service: &Service, template: &mut Template) {
    let Some(runtime) = service
        .runtime
        .as_deref()
        .filter(|runtime| *runtime != "runc")
    else {
        return;
    };
    let key = Key::of(service).at("runtime");
    template.set(cx, &key, &["runtimeClassName"], json!(runtime));

    // In Docker, the variable NVIDIA_VISIBLE_DEVICES is enough.
    let has_reservation = service
        .deploy
        .as_ref()
        .is_some_and(|deploy| !deploy.resources.reservations.devices.is_empty());
    let gets_gpu = has_reservation || !service.gpus.is_empty() || service.privileged;
    if nvidia::HANDLERS.contains(&runtime) && !gets_gpu {
        cx.refuse(
            &key,
            "gives the container no GPU by itself; add gpus: [{count: 1}]",
        );
    }
}

fn add_namespaces(cx: &mut Context<'_>, service: &Service, template: &mut Template) {
    let key = Key::of(service);
    match service.network_mode.as_deref() {
        Some("host") => {
            template.spec["hostNetwork"] = json!(true);
            template.spec["dnsPolicy"] = json!("ClusterFirstWithHostNet");
            template.is_exclusive = true;
        }
        None | Some("none" | "bridge" | "default") => {}
        Some(_) if joined_service(service).is_some() => {}
        Some(_) => cx.refuse(
            &key.at("network_mode"),
            "must be host, none, bridge or service:NAME; or use networks",
        ),
    }

    let is_joined = |mode: &str| {
        joined_service(service).is_some() && service.network_mode.as_deref() == Some(mode)
    };
    let remedy = "must be host, or service:NAME together with the same network_mode";
    match service.pid.as_deref() {
        None => {}
        Some("host") => template.spec["hostPID"] = json!(true),
        Some(mode) if is_joined(mode) => template.spec["shareProcessNamespace"] = json!(true),
        Some(_) => cx.refuse(&key.at("pid"), remedy),
    }
    match service.ipc.as_deref() {
        None | Some("private" | "shareable") => {}
        Some("host") => template.spec["hostIPC"] = json!(true),
        Some(mode) if is_joined(mode) => {}
        Some(_) => cx.refuse(&key.at("ipc"), remedy),
    }
}

fn add_hostname(cx: &mut Context<'_>, service: &Service, on_host: bool, template: &mut Template) {
    let (key, name) = match (&service.hostname, &service.domainname) {
        (None, None) => return,
        (Some(name), None) => ("hostname", name.clone()),
        (name, Some(domain)) => (
            "domainname",
            format!("{}.{domain}", name.as_ref().unwrap_or(&service.name)),
        ),
    };

    let key = Key::of(service).at(key);
    let name = name.to_ascii_lowercase();
    if on_host {
        cx.warn(
            &key,
            "is ignored: with network_mode: host, the pod has the name of its node",
        );
    } else if is_dns1123_label(&name) {
        template.set(cx, &key, &["hostname"], json!(name));
    } else if is_dns1123_subdomain(&name) && name.len() <= MAX_HOSTNAME {
        template.set(cx, &key, &["hostnameOverride"], json!(name));
    } else {
        let message = format!(
            "the pod cannot have the host name {name}; use at most 64 letters, digits, '-' and '.'"
        );
        cx.warn(&key, message);
    }
}

fn add_resolver(cx: &mut Context<'_>, service: &Service, template: &mut Template) {
    let key = Key::of(service);
    for (index, server) in service.dns.iter().enumerate() {
        match server.parse::<IpAddr>() {
            Err(_) => cx.refuse(&key.at("dns").at(index), "must be an IP address"),
            Ok(_) if index >= MAX_NAME_SERVERS => {
                cx.warn(&key.at("dns").at(index), "is ignored: only two are used")
            }
            Ok(address) => template.push(&["dnsConfig", "nameservers"], json!(address)),
        }
    }
    if !service.dns.is_empty() {
        cx.warn(
            &key.at("dns"),
            "these servers are asked only if the cluster's DNS does not answer",
        );
    }

    for domain in service.dns_search.iter().filter(|domain| *domain != ".") {
        template.push(
            &["dnsConfig", "searches"],
            json!(domain.to_ascii_lowercase()),
        );
    }
    for option in &service.dns_opt {
        let mut parts = option.splitn(2, ':');
        template.push(
            &["dnsConfig", "options"],
            json!({"name": parts.next(), "value": parts.next()}),
        );
    }

    let mut hosts = BTreeMap::<IpAddr, Vec<String>>::new();
    for (name, address) in &service.extra_hosts {
        let name = name.to_ascii_lowercase();
        if !is_dns1123_subdomain(&name) {
            let message = format!("{name} is not a hostname; use letters, digits, '-' and '.'");
            cx.refuse(&key.at("extra_hosts"), message);
        } else if address == "host-gateway" {
            let names = template.annotations.entry(HOST_GATEWAY.to_owned());
            names
                .and_modify(|names| *names = format!("{names},{name}"))
                .or_insert(name);
        } else if let Ok(address) = address.trim_matches(['[', ']']).parse() {
            hosts.entry(address).or_default().push(name);
        } else {
            let message =
                format!("{address} is not an IP address; give {name} one, or host-gateway");
            cx.refuse(&key.at("extra_hosts"), message);
        }
    }
    for (address, names) in hosts {
        template.push(&["hostAliases"], json!({"ip": address, "hostnames": names}));
    }
}

fn add_sysctls(cx: &mut Context<'_>, service: &Service, on_host: bool, template: &mut Template) {
    for (name, value) in &service.sysctls {
        if safe_sysctl_path(name, on_host).is_some() {
            template.push(
                &["securityContext", "sysctls"],
                json!({"name": name, "value": value}),
            );
        } else {
            let message = "pods may not set this sysctl; remove it, or set it in a pre_start step \
                with privileged: true";
            cx.refuse(&Key::of(service).at("sysctls").at(name), message);
        }
    }
}
