//! Ingresses and routes of Gateway API, by the Services to which they send requests.

use std::collections::{BTreeMap, BTreeSet};

use admin_commands::status::fields;
use admin_commands::status::observation::Observation;
use api::json::fields::items;
use explain_types::ObjectId;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use super::shortlist::Shortlist;
use super::sources::{GRPC_ROUTES, HTTP_ROUTES, INGRESSES};
use super::{Item, Marks, id_of, readable};

/// Maximum number of hosts and paths that are named for a route and a Service.
const MAX_ADDRESSES: usize = 3;

/// Hosts and paths by Service.
type Backends = BTreeMap<ObjectId, BTreeSet<String>>;

/// Returns the routes of each Service. Their detail has the hosts and paths that lead to it.
pub(super) fn by_service(
    observation: &Observation,
    marks: &Marks<'_>,
) -> BTreeMap<ObjectId, Shortlist<Item>> {
    let mut routes: BTreeMap<ObjectId, Shortlist<Item>> = BTreeMap::new();
    for source in [INGRESSES, HTTP_ROUTES, GRPC_ROUTES] {
        for route in readable(observation, source) {
            let backends = if source == INGRESSES {
                of_ingress(route)
            } else {
                of_route(route)
            };
            for (service, addresses) in backends {
                let more = (addresses.len() > MAX_ADDRESSES).then(|| "…".to_owned());
                let addresses = addresses.into_iter().take(MAX_ADDRESSES).chain(more);
                let item = marks.item(id_of(source, route), Vec::from_iter(addresses).join(", "));
                routes.entry(service).or_default().push(item);
            }
        }
    }
    routes
}

fn of_ingress(ingress: &Value) -> Backends {
    let mut backends = Backends::new();
    let mut add = |backend: &Value, address| {
        if let Some(name) = backend["service"]["name"].as_str() {
            backends
                .entry(ObjectId::named::<Service>(fields::namespace(ingress), name))
                .or_default()
                .insert(address);
        }
    };
    add(
        &ingress["spec"]["defaultBackend"],
        "default backend".to_owned(),
    );
    for rule in items(&ingress["spec"]["rules"]) {
        for path in items(&rule["http"]["paths"]) {
            add(&path["backend"], address(&rule["host"], &path["path"]));
        }
    }
    backends
}

fn of_route(route: &Value) -> Backends {
    let mut backends = Backends::new();
    for rule in items(&route["spec"]["rules"]) {
        for backend in items(&rule["backendRefs"]) {
            let ("Service", Some(name)) = (
                backend["kind"].as_str().unwrap_or("Service"),
                backend["name"].as_str(),
            ) else {
                continue;
            };
            let namespace = backend["namespace"]
                .as_str()
                .unwrap_or(fields::namespace(route));
            let addresses = backends
                .entry(ObjectId::named::<Service>(namespace, name))
                .or_default();
            for host in items_or_null(&route["spec"]["hostnames"]) {
                addresses.extend(
                    items_or_null(&rule["matches"])
                        .iter()
                        .map(|route_match| address(host, &route_match["path"]["value"])),
                );
            }
        }
    }
    backends
}

/// Returns the items of a list, or one null: an empty list of hostnames or matches selects everything.
fn items_or_null(list: &Value) -> &[Value] {
    Some(items(list))
        .filter(|items| !items.is_empty())
        .unwrap_or(&[Value::Null])
}

fn address(host: &Value, path: &Value) -> String {
    format!(
        "{}{:.100}",
        host.as_str().unwrap_or("*"),
        path.as_str()
            .filter(|path| *path != "/")
            .unwrap_or_default()
    )
}
