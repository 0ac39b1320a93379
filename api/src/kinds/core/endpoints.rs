//! Endpoints: addresses behind a Service. Replaced by EndpointSlice.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ep"],
        ..Names::new("", "Endpoints", "endpoints")
    },
    deprecation: Some(
        "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ),
    set_defaults,
    validate,
    generation: Generation::Absent,
    create_on_update: true,
    columns,
    access: Access::VIEW,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    each(map, "subsets", |subset| {
        each(subset, "ports", |port| set_default(port, "protocol", "TCP"))
    });
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let mut all = Vec::new();
    for subset in items(&object["subsets"]) {
        let addresses = items(&subset["addresses"])
            .iter()
            .map(|address| text(&address["ip"]));
        let ports = items(&subset["ports"]);
        for address in addresses {
            if ports.is_empty() {
                all.push(address.to_owned());
            }
            let host = if address.contains(':') {
                format!("[{address}]")
            } else {
                address.to_owned()
            };
            all.extend(ports.iter().map(|port| format!("{host}:{}", port["port"])));
        }
    }
    Column::text("Endpoints", cell::shortened(&all, "<none>")).between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    for subset in Field::root(object).get("subsets").items() {
        if !is_set(&subset.value["addresses"]) && !is_set(&subset.value["notReadyAddresses"]) {
            errors.required(&subset, "must specify `addresses` or `notReadyAddresses`");
        }
        for field in ["addresses", "notReadyAddresses"] {
            subset
                .get(field)
                .items()
                .for_each(|address| endpoints::check_address(address.get("ip"), errors));
        }
        endpoints::check_ports(subset.get("ports"), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn prints_three_addresses() {
        check_row(
            &KIND,
            json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"port": 80}, {"port": 81}]}]}),
            "it | 10.0.0.1:80,10.0.0.1:81,10.0.0.2:80 + 1 more... | 60m",
        );
    }
}
