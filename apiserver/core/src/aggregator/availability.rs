//! Condition `Available` of APIServices, with the reasons of kube-aggregator
//! (`pkg/controllers/status`).

use api::component::condition;
use api::json::fields::items;
use api::registry::ResourceRegistry;
use http::{HeaderMap, HeaderValue, header};
use jiff::Timestamp;
use serde_json::{Value, json};
use store_core::{Compare, Condition, Op, Snapshot, Txn, Value as StoreValue};

use super::discovered::DiscoveredApi;
use super::{AggregatedApi, ServiceBackend, front_proxy};
use crate::resource_ops::ObjectPart;
use crate::user::{MASTERS, User};
use crate::webhook_calls::WebhookRoute;
use crate::{object, service_endpoints, storage_keys, system_objects};

/// Why an aggregated API is not available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unavailable {
    reason: &'static str,
    message: String,
}

/// The fields of the condition `Available` that this module decides.
struct AvailableCondition<'a> {
    status: &'a str,
    reason: &'a str,
    message: &'a str,
}

// === impl Unavailable ===

impl Unavailable {
    /// Returns the result of a request for the discovery document at `url` that has failed.
    pub fn failed_discovery(url: &str, error: &str) -> Unavailable {
        let message = format!("failing or missing response from {url}: {error}");
        Unavailable {
            reason: "FailedDiscoveryCheck",
            message,
        }
    }
}

/// Returns how to connect to the Service of an aggregated API. No webhook is involved: the result
/// is a [`WebhookRoute`] because the Service of a webhook is reached in the same ways.
///
/// # Errors
///
/// Fails if the Service does not exist, lacks the port, or has no ready endpoints.
pub fn route(snapshot: &Snapshot, backend: &ServiceBackend) -> Result<WebhookRoute, Unavailable> {
    let ServiceBackend {
        namespace,
        name,
        port,
        ..
    } = backend;
    let subject = format!("service/{name} in {namespace:?}");
    let Some(service) = object::find(snapshot, "", "services", namespace, name) else {
        return Err(Unavailable {
            reason: "ServiceNotFound",
            message: format!("{subject} is not present"),
        });
    };
    if service["spec"]["type"] == "ExternalName"
        && let Some(host) = service["spec"]["externalName"].as_str()
    {
        return Ok(WebhookRoute::ExternalName(host.to_owned()));
    }

    let Some(port_name) = service_endpoints::port_name(&service, (*port).into()) else {
        let message = format!("{subject} is not listening on port {port}");
        return Err(Unavailable {
            reason: "ServicePortError",
            message,
        });
    };
    let endpoints = service_endpoints::ready_endpoints(snapshot, namespace, name, port_name);
    if !endpoints.is_empty() {
        return Ok(WebhookRoute::Endpoints(endpoints));
    }

    let (reason, message) = if service_endpoints::slices(snapshot, namespace, name).is_empty() {
        (
            "EndpointsNotFound",
            format!("cannot find endpointslices for {subject}"),
        )
    } else {
        (
            "MissingEndpoints",
            format!("endpointslices for {subject} have no addresses with port name {port_name:?}"),
        )
    };
    Err(Unavailable { reason, message })
}

/// Returns the headers of the requests that check a server.
pub fn probe_headers() -> HeaderMap {
    let mut headers =
        HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static("application/json"))]);
    // Cannot fail for these names.
    let _ = front_proxy::set_user(
        &mut headers,
        &User::authenticated("system:kube-aggregator", &[MASTERS.into()]),
    );
    headers
}

/// Returns the transaction that stores the result of a check. `None` if it is stored already, or if
/// the APIService refers to another server by now.
pub fn record_txn(
    snapshot: &Snapshot,
    checked: &AggregatedApi,
    result: &Result<DiscoveredApi, Unavailable>,
    now: Timestamp,
) -> Option<Txn> {
    let (api_service, precondition) = read_api_service(snapshot, &checked.name);
    if AggregatedApi::read(&api_service)?.service != checked.service {
        return None;
    }

    let (condition, DiscoveredApi(discovery_json)) = match result {
        Ok(discovered) => (
            AvailableCondition {
                status: "True",
                reason: "Passed",
                message: "all checks passed",
            },
            discovered.clone(),
        ),
        Err(Unavailable { reason, message }) => (
            AvailableCondition {
                status: "False",
                reason,
                message,
            },
            DiscoveredApi::empty(),
        ),
    };
    let mut ops = Vec::new();
    if let Some(write) = available_condition_write(&api_service, condition, now) {
        ops.push(write);
    }
    let key = storage_keys::discovered_api(&checked.name);
    if snapshot
        .get(&key)
        .is_none_or(|entry| entry.value() != discovery_json)
    {
        ops.push(Op::Put {
            key,
            value: StoreValue::plain(discovery_json),
            expires_at_ms: None,
        });
    }

    if ops.is_empty() {
        return None;
    }
    Some(Txn {
        compares: vec![precondition],
        ops,
    })
}

/// Returns transactions that remove the results of checks for APIServices that were deleted or have
/// become local.
pub fn cleanup_txns(snapshot: &Snapshot, now: Timestamp) -> Vec<Txn> {
    let mut txns = Vec::new();
    for (key, _) in snapshot.prefix(storage_keys::DISCOVERED_APIS) {
        let name = String::from_utf8_lossy(&key[storage_keys::DISCOVERED_APIS.len()..]);
        let (api_service, precondition) = read_api_service(snapshot, &name);
        if AggregatedApi::read(&api_service).is_none() {
            let mut ops = vec![Op::Delete { key: key.clone() }];
            let still_exists = !api_service.is_null();
            if still_exists {
                let local = AvailableCondition {
                    status: "True",
                    reason: "Local",
                    message: "Local APIServices are always available",
                };
                ops.extend(available_condition_write(&api_service, local, now));
            }
            txns.push(Txn {
                compares: vec![precondition],
                ops,
            });
        }
    }
    txns
}

/// Returns an APIService (null if it does not exist), and the precondition that it has not changed.
fn read_api_service(snapshot: &Snapshot, name: &str) -> (Value, Compare) {
    let key = storage_keys::api_service(name);
    let entry = snapshot.get(&key);
    let expect = entry.map_or(Condition::Absent, |entry| {
        Condition::Revision(entry.mod_revision)
    });
    let stored = entry.and_then(|entry| object::parse(&entry.value()));
    (stored.unwrap_or_default(), Compare { key, expect })
}

/// Returns the write that sets the condition `Available` of the APIService `old` and keeps its
/// other conditions. Returns `None` if nothing changes.
fn available_condition_write(
    old: &Value,
    AvailableCondition {
        status,
        reason,
        message,
    }: AvailableCondition<'_>,
    now: Timestamp,
) -> Option<Op> {
    let resource =
        ResourceRegistry::builtin().by_type(old["apiVersion"].as_str()?, old["kind"].as_str()?)?;
    let mut conditions = items(&old["status"]["conditions"]).to_vec();
    let available =
        json!({"type": "Available", "status": status, "reason": reason, "message": message});
    condition::set(&mut conditions, available, &api::time::format(now));
    if conditions == items(&old["status"]["conditions"]) {
        return None;
    }

    let mut new = old.clone();
    new["status"] = json!({"conditions": conditions});
    system_objects::update_managed_fields(
        resource,
        ObjectPart::Sub("status"),
        Some(old),
        &mut new,
        now,
    );
    let key = storage_keys::api_service(object::meta(old, "name"));
    Some(Op::Put {
        key,
        value: object::encode(&mut new),
        expires_at_ms: None,
    })
}
