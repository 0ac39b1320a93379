//! Discovery: documents with the served groups, versions and resources.

use std::collections::BTreeSet;

use api::registry::{ApiGroup, Resource, ResourceVerb, api_version};
use base64::Engine as _;
use http::StatusCode;
use serde_json::{Value, json};

use crate::aggregator::discovered;
use crate::cluster_state::ClusterState;
use crate::errors::{self, ApiError};
use crate::request::{ParsedRequest, RequestVerb};
use crate::response::Response;
use crate::response::negotiation::{self, OutputForm};

/// Responds to a request for a path that is not a resource.
pub(crate) fn respond(
    state: &ClusterState<'_>,
    request: &ParsedRequest,
) -> Result<Response, ApiError> {
    let info = &request.info;
    if !matches!(info.verb, RequestVerb::Get | RequestVerb::Head) {
        return Err(errors::no_such_path());
    }

    let served_groups = state.groups();
    let parts: Vec<&str> = info
        .path
        .split('/')
        .filter(|part| !part.is_empty())
        .collect();
    let document = match parts.as_slice() {
        ["version"] => version_info(state),
        ["api"] => match aggregated_form(request)? {
            Some(form) => {
                return Ok(aggregated_discovery(state, &served_groups, form, |group| {
                    group.name.is_empty()
                }));
            }
            None => api_versions(state),
        },
        ["apis"] => match aggregated_form(request)? {
            Some(form) => {
                return Ok(aggregated_discovery(state, &served_groups, form, |group| {
                    !group.name.is_empty()
                }));
            }
            None => group_list(&served_groups),
        },
        ["apis", name] => {
            let requested = served_groups.iter().find(|group| group.name == *name);
            let mut document = group(requested.ok_or_else(errors::no_such_path)?);
            document["kind"] = "APIGroup".into();
            document["apiVersion"] = "v1".into();
            document
        }
        ["api", version] => resource_list(state, "", version)?,
        ["apis", group, version] => resource_list(state, group, version)?,
        [".well-known", "openid-configuration"] => openid_configuration(state),
        ["openid", "v1", "jwks"] => {
            let keys: Vec<Value> = state
                .config
                .signing_keys
                .iter()
                .map(|key| key.jwk())
                .collect();
            let response = Response::document(StatusCode::OK, &json!({"keys": keys}));
            return Ok(Response {
                content_type: "application/jwk-set+json",
                ..response
            });
        }
        [] => root_paths(&served_groups),
        _ => return Err(errors::no_such_path()),
    };
    Ok(Response::document(StatusCode::OK, &document))
}

fn version_info(state: &ClusterState<'_>) -> Value {
    let served = &state.config.kubernetes_version;
    let mut numbers = served.split('.');
    json!({
        "major": numbers.next().unwrap_or_default(),
        "minor": numbers.next().unwrap_or_default(),
        "gitVersion": format!("v{served}+orlop"),
        "gitCommit": state.config.program_version,
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": api::component::platform::of_build(),
    })
}

fn api_versions(state: &ClusterState<'_>) -> Value {
    let address = state
        .config
        .advertise
        .first()
        .map(|(ip, port)| std::net::SocketAddr::new(*ip, *port).to_string())
        .unwrap_or_default();
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}],
    })
}

fn group(group: &ApiGroup) -> Value {
    let document = |version: &str| {
        let group_version = api_version(&group.name, version);
        json!({"groupVersion": group_version, "version": version})
    };
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|version| document(version))
        .collect();
    let preferred = versions.first().cloned().unwrap_or_default();
    json!({"name": group.name, "versions": versions, "preferredVersion": preferred})
}

fn group_list(served_groups: &[ApiGroup]) -> Value {
    let groups: Vec<Value> = served_groups
        .iter()
        .filter(|group| !group.name.is_empty())
        .map(group)
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

fn resource_list(state: &ClusterState<'_>, group: &str, version: &str) -> Result<Value, ApiError> {
    let mut entries = Vec::new();
    for resource in state.of_version(group, version) {
        entries.push(resource_entry(resource));
        for subresource in &resource.subresources {
            let mut document = json!({
                "name": format!("{}/{}", resource.plural, subresource.name),
                "singularName": "",
                "namespaced": resource.namespaced(),
                "kind": subresource.kind,
                "verbs": verbs(&subresource.verbs),
            });
            if (&subresource.group, &subresource.version) != (&resource.group, &resource.version) {
                document["group"] = json!(subresource.group);
                document["version"] = json!(subresource.version);
            }
            entries.push(document);
        }
    }

    if entries.is_empty() {
        return Err(errors::no_such_path());
    }
    entries.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    Ok(json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": api_version(group, version),
        "resources": entries,
    }))
}

fn resource_entry(resource: &Resource) -> Value {
    let mut document = json!({
        "name": resource.plural,
        "singularName": resource.singular,
        "namespaced": resource.namespaced(),
        "kind": resource.kind,
        "verbs": verbs(&resource.verbs),
    });
    add_aliases(&mut document, resource);
    // Only stored resources can be watched.
    if resource.verbs.contains(&ResourceVerb::Watch) {
        document["storageVersionHash"] = storage_version_hash(resource).into();
    }
    document
}

fn verbs(verbs: &[ResourceVerb]) -> Value {
    verbs.iter().map(|verb| verb.as_str()).collect()
}

/// Adds the short names and categories of a resource, if it has any.
fn add_aliases(document: &mut Value, resource: &Resource) {
    for (field, names) in [
        ("shortNames", &resource.short_names),
        ("categories", &resource.categories),
    ] {
        if !names.is_empty() {
            document[field] = json!(names);
        }
    }
}

/// Returns the value by which storage version migrators notice a new storage version. Kubernetes
/// computes the same value.
fn storage_version_hash(resource: &Resource) -> String {
    let (group, version) = match &resource.stored_as {
        Some((group, version)) => (group, version),
        None => (&resource.group, &resource.version),
    };
    let name = format!("{group}/{version}/{}", resource.kind);
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    base64::engine::general_purpose::STANDARD.encode(&digest.as_ref()[..8])
}

/// Returns the form of aggregated discovery that the client accepts; `None` for legacy discovery.
fn aggregated_form(request: &ParsedRequest) -> Result<Option<OutputForm>, ApiError> {
    let form = negotiation::accept(&request.headers, false)?.form;
    match form {
        OutputForm::DiscoveryV2 | OutputForm::DiscoveryV2Beta1 => Ok(Some(form)),
        _ => Ok(None),
    }
}

fn aggregated_discovery(
    state: &ClusterState<'_>,
    served_groups: &[ApiGroup],
    form: OutputForm,
    filter: impl Fn(&ApiGroup) -> bool,
) -> Response {
    let (version, content_type) = match form {
        OutputForm::DiscoveryV2Beta1 => (
            "v2beta1",
            "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
        ),
        _ => (
            "v2",
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        ),
    };

    let items: Vec<Value> = served_groups
        .iter()
        .filter(|group| filter(group))
        .map(|group| group_discovery(state, group))
        .collect();
    let document = json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": format!("apidiscovery.k8s.io/{version}"),
        "metadata": {},
        "items": items,
    });
    Response {
        content_type,
        ..Response::document(StatusCode::OK, &document)
    }
}

fn group_discovery(state: &ClusterState<'_>, group: &ApiGroup) -> Value {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .map(|version| {
            if let Some(api) = state.derived.aggregated().get(&group.name, version) {
                return discovered::version_discovery(state.snapshot, api);
            }
            let resources: Vec<Value> = state
                .of_version(&group.name, version)
                .map(resource_discovery)
                .collect();
            json!({"version": version, "resources": resources, "freshness": "Current"})
        })
        .collect();

    let mut metadata = json!({"creationTimestamp": null});
    if !group.name.is_empty() {
        metadata["name"] = json!(group.name);
    }
    json!({"metadata": metadata, "versions": versions})
}

fn resource_discovery(resource: &Resource) -> Value {
    let mut document = json!({
        "resource": resource.plural,
        "responseKind": {
            "group": resource.group,
            "version": resource.version,
            "kind": resource.kind,
        },
        "scope": if resource.namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": verbs(&resource.verbs),
    });
    add_aliases(&mut document, resource);
    if !resource.subresources.is_empty() {
        document["subresources"] = resource
            .subresources
            .iter()
            .map(|subresource| {
                json!({
                    "subresource": subresource.name,
                    "verbs": verbs(&subresource.verbs),
                    "responseKind": {
                        "group": subresource.group,
                        "version": subresource.version,
                        "kind": subresource.kind,
                    },
                })
            })
            .collect();
    }
    document
}

/// Returns the OpenID Connect discovery document for service account tokens.
fn openid_configuration(state: &ClusterState<'_>) -> Value {
    let algorithms: BTreeSet<&str> = state
        .config
        .signing_keys
        .iter()
        .map(|key| key.algorithm())
        .collect();
    let issuer = &state.config.issuer;
    json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/openid/v1/jwks"),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": algorithms,
    })
}

fn root_paths(served_groups: &[ApiGroup]) -> Value {
    let mut paths: Vec<String> = [
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/version",
    ]
    .map(str::to_owned)
    .to_vec();

    for group in served_groups.iter().filter(|group| !group.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        for version in &group.versions {
            paths.push(format!("/apis/{}/{version}", group.name));
        }
    }
    paths.sort();
    json!({"paths": paths})
}
