//! Plans `proxy` requests to pods, to ready endpoints of services, and to nodes.

use std::net::IpAddr;

use api::json::fields::items;
use api::kind::Action;
use api::status::{GroupResource, Status};
use http::{HeaderValue, Method, StatusCode, header};
use serde_json::Value;

use crate::errors::{self, ApiError};
use crate::id_generator::IdGenerator;
use crate::object::meta;
use crate::plan_types::connect_plan::{ConnectKind, ProxyBackend, ProxyRequest};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::RequestInfo;
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::service_endpoints;
use crate::subresources::pod_connect::{self, connect};
use crate::webhook_calls::Endpoint;

pub mod headers;
pub mod html;

/// Port of the kubelet API. The agent serves it through its tunnel.
const AGENT_PORT: u16 = 10250;
/// Methods that are forwarded. With other methods, clients could read the observations of an agent,
/// which are only for servers.
const METHODS: [Method; 7] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
    Method::OPTIONS,
];

/// Name in a proxy request: `scheme:name:port`, `name:port` or `name`.
struct ProxyTargetName<'a> {
    tls: bool,
    name: &'a str,
    port: &'a str,
}

/// A backend, and the node through which the server reaches it.
struct ResolvedBackend {
    node: String,
    backend: ProxyBackend,
}

/// Plans a request to a pod, an endpoint of a service, or a node.
pub(crate) fn plan(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    action: Action,
) -> PlanResult {
    let info = &call.request.info;
    if !METHODS.contains(&info.method) {
        return Err(Status::method_not_allowed_here().into());
    }

    // Policies and webhooks can reject the request, but not change the path.
    pod_connect::admit_options(call, pod_connect::connect_options::from_request(call))?;

    let singular = &call.resource.singular;
    let target_name = split_name(call.name()).ok_or_else(|| {
        errors::bad_request(&format!("invalid {singular} request {:?}", call.name()))
    })?;
    let resource = GroupResource {
        group: "",
        resource: &call.resource.plural,
    };
    let entry = call
        .state
        .snapshot
        .get(&call.key(target_name.name))
        .ok_or_else(|| Status::not_found(resource, target_name.name))?;
    let object = call.parse_entry(entry)?;
    let ResolvedBackend { node, backend } = match action {
        Action::PodProxy => resolve_pod(&object, &target_name)?,
        Action::ServiceProxy => resolve_service(call, &object, &target_name, ids)?,
        _ => resolve_node(&object, &target_name)?,
    };

    let is_upgrade = call.request.headers.contains_key(header::UPGRADE);
    if info.proxy_path.is_empty()
        && matches!(info.method, Method::GET | Method::HEAD)
        && !is_upgrade
    {
        return Ok(RequestPlan::Respond(redirect_to_slash(info)?));
    }

    let path = if info.proxy_path.is_empty() {
        "/"
    } else {
        &info.proxy_path
    };
    let target = if info.raw_query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", info.raw_query)
    };
    let prefix = info
        .path
        .strip_suffix(&*info.proxy_path)
        .unwrap_or(&info.path)
        .to_owned();
    let proxied = ConnectKind::Proxy(ProxyRequest {
        backend,
        target,
        prefix,
    });
    Ok(connect(call, &node, meta(&object, "uid"), proxied))
}

/// Redirects to the same path with a trailing slash. Without it, relative links of the backend
/// would be wrong.
fn redirect_to_slash(info: &RequestInfo) -> Result<Response, ApiError> {
    let separator = if info.raw_query.is_empty() { "" } else { "?" };
    let location = HeaderValue::from_str(&format!("{}/{separator}{}", info.path, info.raw_query))
        .map_err(|_| errors::bad_request("the path cannot be redirected"))?;
    Ok(Response {
        headers: vec![(header::LOCATION, location)],
        ..Response::text(StatusCode::MOVED_PERMANENTLY, "")
    })
}

fn split_name(name: &str) -> Option<ProxyTargetName<'_>> {
    let parts: Vec<&str> = name.split(':').collect();
    let (scheme, name, port) = match parts.as_slice() {
        [name] => ("", *name, ""),
        [name, port] => ("", *name, *port),
        [scheme, name, port] => (*scheme, *name, *port),
        _ => return None,
    };
    if !matches!(scheme, "" | "http" | "https") || name.is_empty() {
        return None;
    }
    Some(ProxyTargetName {
        tls: scheme == "https",
        name,
        port,
    })
}

/// Parses an IP address. Fails if a node must not connect to that address.
fn parse_allowed_ip(text: &str) -> Result<IpAddr, ApiError> {
    service_endpoints::parse_reachable_ip(text)
        .ok_or_else(|| errors::bad_request("address not allowed"))
}

/// Resolves a port of a pod, given by number or name. The default is the pod's first port.
fn resolve_pod(
    pod: &Value,
    target_name: &ProxyTargetName<'_>,
) -> Result<ResolvedBackend, ApiError> {
    let mut ports = items(&pod["spec"]["containers"])
        .iter()
        .flat_map(|container| items(&container["ports"]));
    let number = |port: &Value| service_endpoints::as_port(port["containerPort"].as_u64());
    let port = match (target_name.port, target_name.port.parse::<u16>()) {
        ("", _) => {
            let scheme_port = if target_name.tls { 443 } else { 80 };
            Some(ports.find_map(number).unwrap_or(scheme_port))
        }
        (_, Ok(0)) => None,
        (_, Ok(number)) => Some(number),
        (name, Err(_)) => ports.find(|port| port["name"] == *name).and_then(number),
    };
    let port = port
        .ok_or_else(|| errors::bad_request(&format!("pod has no port {:?}", target_name.port)))?;

    let ip = parse_allowed_ip(pod["status"]["podIP"].as_str().unwrap_or_default())?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Err(errors::bad_request(&format!(
            "pod {} does not have a host assigned",
            target_name.name
        )));
    }
    Ok(ResolvedBackend {
        node: node.to_owned(),
        backend: ProxyBackend::Address {
            tls: target_name.tls,
            ip,
            port,
        },
    })
}

/// Resolves a port of a node. The default is the API of its agent.
fn resolve_node(
    node: &Value,
    target_name: &ProxyTargetName<'_>,
) -> Result<ResolvedBackend, ApiError> {
    let name = meta(node, "name").to_owned();
    let port: Option<u16> = target_name.port.parse().ok().filter(|port| *port > 0);
    if target_name.port.is_empty() || port == Some(AGENT_PORT) {
        return Ok(ResolvedBackend {
            node: name,
            backend: ProxyBackend::Agent,
        });
    }

    let port = port.ok_or_else(|| {
        errors::bad_request(&format!(
            "invalid port {:?} in a request to a node",
            target_name.port
        ))
    })?;
    let addresses = items(&node["status"]["addresses"]);
    let address = addresses
        .iter()
        .find(|entry| entry["type"] == "InternalIP")
        .and_then(|entry| entry["address"].as_str());
    let ip = parse_allowed_ip(address.unwrap_or_default())?;
    Ok(ResolvedBackend {
        node: name,
        backend: ProxyBackend::Address {
            tls: target_name.tls,
            ip,
            port,
        },
    })
}

/// Returns a random ready endpoint of the service's port.
fn resolve_service(
    call: &RequestContext<'_>,
    service: &Value,
    target_name: &ProxyTargetName<'_>,
    ids: &mut IdGenerator<'_>,
) -> Result<ResolvedBackend, ApiError> {
    let name = target_name.name;
    let port = match target_name.port.parse::<u64>() {
        Ok(number) => service_endpoints::port_name(service, number).ok_or_else(|| {
            Status::unavailable(format!(
                "no service port {number} found for service {name:?}"
            ))
        })?,
        Err(_) => target_name.port,
    };

    let mut endpoints =
        service_endpoints::ready_endpoints(call.state.snapshot, call.namespace(), name, port);
    endpoints.retain(|endpoint| endpoint.node.is_some());
    if endpoints.is_empty() {
        return Err(
            Status::unavailable(format!("no endpoints available for service {name:?}")).into(),
        );
    }

    let Endpoint { node, ip, port } = endpoints.swap_remove(ids.random_below(endpoints.len()));
    let node = node.unwrap_or_default();
    Ok(ResolvedBackend {
        node,
        backend: ProxyBackend::Address {
            tls: target_name.tls,
            ip,
            port,
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check_name(name: &str, expected: Option<(bool, &str, &str)>) {
        assert_eq!(
            split_name(name).map(|target_name| (
                target_name.tls,
                target_name.name,
                target_name.port
            )),
            expected,
            "{name}"
        );
    }

    #[test]
    fn parses_scheme_name_and_port() {
        check_name("web", Some((false, "web", "")));
        check_name("web:8080", Some((false, "web", "8080")));
        check_name("https:web:admin", Some((true, "web", "admin")));
        check_name("http:web:", Some((false, "web", "")));
        check_name("ftp:web:21", None);
        check_name("a:b:c:d", None);
        check_name(":80", None);
    }

    #[track_caller]
    fn check_pod(name: &str, ip: &str, expected: Result<(bool, u16), &str>) {
        let object = json!({"spec": {"nodeName": "n", "containers": [{"ports": [
            {"containerPort": 8080}, {"name": "admin", "containerPort": 9090}]}]}, "status": {"podIP": ip}});
        let target_name = split_name(name).expect("a name");
        let found = resolve_pod(&object, &target_name).map(|found| match found.backend {
            ProxyBackend::Address { tls, port, .. } => (tls, port),
            ProxyBackend::Agent => (false, 0),
        });
        let found =
            found.map_err(|error| String::from_utf8_lossy(&error.body.to_bytes()).into_owned());
        match (found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{name}"),
            (Err(found), Err(expected)) => assert!(found.contains(expected), "{found}"),
            (found, expected) => panic!("{name}: {found:?}, expected {expected:?}"),
        }
    }

    #[test]
    fn selects_pod_port_by_number_name_or_default() {
        check_pod("web", "10.0.0.1", Ok((false, 8080)));
        check_pod("web:81", "10.0.0.1", Ok((false, 81)));
        check_pod("https:web:admin", "10.0.0.1", Ok((true, 9090)));
        check_pod("web:nothing", "10.0.0.1", Err("no port"));
        check_pod("web:0", "10.0.0.1", Err("no port"));
    }

    #[test]
    fn rejects_addresses_outside_the_pod_network() {
        let forbidden = [
            "",
            "127.0.0.1",
            "169.254.169.254",
            "0.0.0.0",
            "224.0.0.1",
            "::1",
            "fe80::1",
            "fd00:ec2::254",
        ];
        for ip in forbidden
            .into_iter()
            .chain(["::ffff:127.0.0.1", "host.example"])
        {
            check_pod("web", ip, Err("address not allowed"));
        }
    }
}
