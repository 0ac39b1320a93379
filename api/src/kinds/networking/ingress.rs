//! Ingress: routes HTTP requests from outside to Services.

use std::net::IpAddr;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names { short: &["ing"], ..Names::new("networking.k8s.io", "Ingress", "ingresses") },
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
    let hosts: Vec<&str> =
        rules.iter().map(|rule| text(&rule["host"])).filter(|host| !host.is_empty()).collect();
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
        Column::text("Ports", if items(&spec["tls"]).is_empty() { "80".into() } else { "80, 443".into() }),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    let rules = items(&spec["rules"]);
    if rules.is_empty() && spec["defaultBackend"].is_null() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        errors.invalid(&root, spec["rules"].clone(), detail);
    }
    if !spec["defaultBackend"].is_null() {
        check_backend(&spec["defaultBackend"], &root.field("defaultBackend"), errors);
    }
    let class = text(&spec["ingressClassName"]);
    if !class.is_empty() {
        errors.reasons(&root.field("ingressClassName"), class, names::dns1123_subdomain(class));
    }
    let spec = Field::new(spec, &root);
    for rule in spec.get("rules").items() {
        check_host(rule.text_of("host"), &rule.field("host"), errors);
        let Some(http) = rule.find("http") else { continue };
        let paths = http.get("paths");
        if items(paths.value).is_empty() {
            errors.required(&paths, "");
        }
        paths.items().for_each(|path| check_path(path.value, &path, errors));
    }
    for tls in spec.get("tls").items() {
        for host in tls.get("hosts").items() {
            errors.reasons(&host, host.text(), host_reasons(host.text()));
        }
    }
}

fn host_reasons(host: &str) -> Vec<String> {
    match host.strip_prefix("*.") {
        Some(rest) if !rest.is_empty() => names::dns1123_subdomain(rest),
        _ => names::dns1123_subdomain(host),
    }
}

fn check_host(host: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if host.is_empty() {
        return;
    }
    if host.parse::<IpAddr>().is_ok() {
        errors.invalid(path, host, "must be a DNS name, not an IP address");
    }
    errors.reasons(path, host, host_reasons(host));
}

fn check_path(path: &Value, field_path: &FieldPath<'_>, errors: &mut ErrorList) {
    let types = ["Exact", "ImplementationSpecific", "Prefix"];
    let path_type = field_path.field("pathType");
    match text(&path["pathType"]) {
        "" => errors.required(&path_type, "pathType must be specified"),
        "Exact" | "Prefix" => {
            let value_path = field_path.field("path");
            let value = text(&path["path"]);
            if !value.starts_with('/') {
                errors.invalid(&value_path, value, "must be an absolute path");
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"] {
                if value.contains(part) {
                    errors.invalid(&value_path, value, format!("must not contain '{part}'"));
                }
            }
            for end in ["/..", "/."] {
                if value.ends_with(end) {
                    errors.invalid(&value_path, value, format!("cannot end with '{end}'"));
                }
            }
        }
        "ImplementationSpecific" => {
            let value = text(&path["path"]);
            if !value.is_empty() && !value.starts_with('/') {
                errors.invalid(&field_path.field("path"), value, "must be an absolute path");
            }
        }
        other => errors.add(FieldError::not_supported(path_type.to_string(), other, &types)),
    }
    check_backend(&path["backend"], &field_path.field("backend"), errors);
}

fn check_backend(backend: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    match (backend["resource"].is_object(), backend["service"].is_object()) {
        (true, true) => errors.invalid(path, "", "cannot set both resource and service backends"),
        (true, false) => {
            errors.required_fields(&path.field("resource"), &backend["resource"], &["kind", "name"]);
        }
        (false, true) => {
            let service = &backend["service"];
            let field_path = path.field("service");
            errors.required_name(&field_path.field("name"), text(&service["name"]), names::dns1123_label);
            let port = &service["port"];
            let field_path = field_path.field("port");
            match (text(&port["name"]), port["number"].as_i64().unwrap_or(0)) {
                ("", 0) => errors.required(&field_path, "port name or number is required"),
                ("", _) => errors.port(&field_path.field("number"), &port["number"]),
                (value, 0) => errors.reasons(&field_path.field("name"), value, names::port_name(value)),
                _ => errors.invalid(&field_path, "", "cannot set both port name & port number"),
            }
        }
        (false, false) => errors.required(path, "must specify a service or resource backend"),
    }
}
