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
    let ports: Vec<String> = items(&object["ports"])
        .iter()
        .map(|port| port["port"].to_string())
        .collect();
    let addresses = items(&object["endpoints"])
        .iter()
        .flat_map(|endpoint| items(&endpoint["addresses"]));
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
    let slice = Field::root(object);
    slice
        .get("addressType")
        .require_one_of(&["FQDN", "IPv4", "IPv6"], errors);
    slice.get("endpoints").max_items(MAX_ENDPOINTS, errors);
    for endpoint in slice.get("endpoints").items() {
        let addresses = endpoint.get("addresses");
        addresses.require_with("must contain at least 1 address", errors);
        let count = items(addresses.value).len();
        if count > MAX_ADDRESSES {
            errors.invalid(
                &addresses,
                count,
                format!("must have at most {MAX_ADDRESSES} items"),
            );
        }
        for address in addresses.items() {
            match slice.text_of("addressType") {
                "FQDN" => address.or_empty().check(names::dns1123_subdomain, errors),
                "IPv4" if address.text().parse::<Ipv4Addr>().is_err() => {
                    address.invalid("must be a valid IPv4 address", errors);
                }
                _ => endpoints::check_address(address, errors),
            }
        }
    }
    endpoints::check_ports(slice.get("ports"), errors);
}
