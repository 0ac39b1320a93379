//! Ingress: routes HTTP requests from outside to Services.

use std::net::IpAddr;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ing"],
        ..Names::new("networking.k8s.io", "Ingress", "ingresses")
    },
    subresources: &[STATUS],
    validate,
    columns,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

/// Maximum number of hosts to show for an Ingress.
const MAX_HOSTS: usize = 3;

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let rules = items(&spec["rules"]);
    let hosts: Vec<&str> = rules
        .iter()
        .map(|rule| text(&rule["host"]))
        .filter(|host| !host.is_empty())
        .collect();
    let shown = cell::joined(hosts.iter().take(MAX_HOSTS).copied());
    let hosts = match hosts.len() {
        0 => "*".to_owned(),
        count if count > MAX_HOSTS => format!("{shown} + {} more...", rules.len() - MAX_HOSTS),
        _ => shown,
    };
    let mut addresses: Vec<&str> = items(&object["status"]["loadBalancer"]["ingress"])
        .iter()
        .map(|ingress| ingress["ip"].as_str().unwrap_or(text(&ingress["hostname"])))
        .filter(|address| !address.is_empty())
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    vec![
        Column::name(object),
        Column::text("Class", cell::or_none(text(&spec["ingressClassName"]))),
        Column::text("Hosts", hosts.into()),
        Column::text("Address", cell::joined(addresses.into_iter()).into()),
        Column::text(
            "Ports",
            if items(&spec["tls"]).is_empty() {
                "80".into()
            } else {
                "80, 443".into()
            },
        ),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    match spec.find("defaultBackend") {
        Some(backend) => check_backend(backend, errors),
        None if is_set(&spec.value["rules"]) => {}
        None => spec.get("rules").at(&spec).invalid(
            "either `defaultBackend` or `rules` must be specified",
            errors,
        ),
    }
    spec.get("ingressClassName")
        .empty_or_check(names::dns1123_subdomain, errors);
    for rule in spec.get("rules").items() {
        let host = rule.get("host");
        if host.text().parse::<IpAddr>().is_ok() {
            host.invalid("must be a DNS name, not an IP address", errors);
        }
        host.empty_or_check(host_reasons, errors);
        let Some(http) = rule.find("http") else {
            continue;
        };
        http.get("paths").require(errors);
        http.get("paths")
            .items()
            .for_each(|path| check_path(path, errors));
    }
    for tls in spec.get("tls").items() {
        tls.get("hosts")
            .items()
            .for_each(|host| host.or_empty().check(host_reasons, errors));
    }
}

fn host_reasons(host: &str) -> Vec<String> {
    match host.strip_prefix("*.") {
        Some(rest) if !rest.is_empty() => names::dns1123_subdomain(rest),
        _ => names::dns1123_subdomain(host),
    }
}

fn check_path(entry: Field<'_, '_>, errors: &mut ErrorList) {
    let kind = entry.get("pathType");
    let path = entry.get("path").or_empty();
    match kind.text() {
        "" => errors.required(&kind, "pathType must be specified"),
        "Exact" | "Prefix" => {
            if !path.text().starts_with('/') {
                path.invalid("must be an absolute path", errors);
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if path.text().contains(part) {
                    path.invalid(format!("must not contain '{part}'"), errors);
                }
            }
            for end in ["/..", "/."] {
                if path.text().ends_with(end) {
                    path.invalid(format!("cannot end with '{end}'"), errors);
                }
            }
        }
        "ImplementationSpecific" if !path.text().is_empty() && !path.text().starts_with('/') => {
            path.invalid("must be an absolute path", errors);
        }
        _ => kind.one_of(&["Exact", "ImplementationSpecific", "Prefix"], errors),
    }
    check_backend(entry.get("backend"), errors);
}

fn check_backend(backend: Field<'_, '_>, errors: &mut ErrorList) {
    match (backend.find("resource"), backend.find("service")) {
        (Some(_), Some(_)) => errors.invalid(
            &backend,
            "",
            "cannot set both resource and service backends",
        ),
        (Some(resource), None) => {
            errors.required_fields(&resource, resource.value, &["kind", "name"])
        }
        (None, Some(service)) => {
            service
                .get("name")
                .check_required(names::dns1123_label, errors);
            let port = service.get("port");
            match (
                port.text_of("name"),
                port.value["number"].as_i64().unwrap_or(0),
            ) {
                ("", 0) => errors.required(&port, "port name or number is required"),
                ("", _) => errors.port(&port.field("number"), &port.value["number"]),
                (_, 0) => port.get("name").check(names::port_name, errors),
                _ => errors.invalid(&port, "", "cannot set both port name & port number"),
            }
        }
        (None, None) => errors.required(&backend, "must specify a service or resource backend"),
    }
}
