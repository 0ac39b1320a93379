//! EndpointSlice: some of the addresses behind a Service.

use std::net::Ipv4Addr;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("discovery.k8s.io", "EndpointSlice", "endpointslices"),
    set_defaults,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["addressType"], errors),
    columns,
    access: Access::VIEW,
    generation: Generation::ContentAndLabels,
    ..Kind::NAMESPACED
};

const MAX_ENDPOINTS: usize = 1000;

const MAX_ADDRESSES: usize = 100;

fn set_defaults(map: &mut JsonObject) {
    each(map, "ports", |port| {
        set_default(port, "name", "");
        set_default(port, "protocol", "TCP");
    });
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let ports: Vec<String> = items(&object["ports"]).iter().map(|port| port["port"].to_string()).collect();
    let addresses = items(&object["endpoints"]).iter().flat_map(|endpoint| items(&endpoint["addresses"]));
    let addresses: Vec<String> = addresses.map(|address| text(address).to_owned()).collect();
    vec![
        Column::name(object),
        Column::text("AddressType", text(&object["addressType"]).into()),
        Column::text("Ports", cell::shortened(&ports, "<unset>")),
        Column::text("Endpoints", cell::shortened(&addresses, "<unset>")),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let kind = &object["addressType"];
    errors.one_of(&FieldPath::root("addressType"), kind, &["FQDN", "IPv4", "IPv6"]);
    let root = FieldPath::root("endpoints");
    let endpoints = items(&object["endpoints"]);
    if endpoints.len() > MAX_ENDPOINTS {
        errors.add(FieldError::too_many("endpoints", endpoints.len(), MAX_ENDPOINTS));
    }
    for (index, endpoint) in endpoints.iter().enumerate() {
        let field_path = root.index(index);
        let addresses = items(&endpoint["addresses"]);
        let field = field_path.field("addresses");
        if addresses.is_empty() {
            errors.required(&field, "must contain at least 1 address");
        } else if addresses.len() > MAX_ADDRESSES {
            errors.invalid(&field, addresses.len(), format!("must have at most {MAX_ADDRESSES} items"));
        }
        for (index, address) in addresses.iter().enumerate() {
            let field_path = field.index(index);
            match text(kind) {
                "FQDN" => errors.reasons(&field_path, text(address), names::dns1123_subdomain(text(address))),
                "IPv4" if text(address).parse::<Ipv4Addr>().is_err() => {
                    errors.invalid(&field_path, address.clone(), "must be a valid IPv4 address");
                }
                _ => {
                    pod_spec::check_ip(address, &field_path, errors);
                    endpoints::check_special_ip(address, &field_path, errors);
                }
            }
        }
    }
    endpoints::check_ports(object, &FieldPath::root("ports"), errors);
}
