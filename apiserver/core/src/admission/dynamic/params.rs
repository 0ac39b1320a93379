//! Parameters of a policy: the objects that its bindings refer to.

use api::json::fields::text;
use api::selector::LabelSelector;
use serde_json::Value;

use crate::cluster_state::admission_policies::{AdmissionPolicy, PolicyBinding};
use crate::request_context::RequestContext;
use crate::{object, storage_keys};

/// Why the parameters of a binding cannot be collected, in the wording of Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParamsError {
    #[error("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'")]
    UnknownKind { api_version: String, kind: String },
    #[error(
        "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources"
    )]
    MissingNamespace,
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error("invalid paramRef.selector: {0}")]
    InvalidSelector(String),
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
}

/// Returns the parameter objects of a binding. The policy is evaluated once for each of them.
///
/// If the policy has no `paramKind`, or the binding has no `paramRef`, the result is a single null.
pub(crate) fn collect(
    call: &RequestContext<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
) -> Result<Vec<Value>, ParamsError> {
    let kind = &policy.spec["paramKind"];
    let reference = &binding.spec["paramRef"];
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }

    let api_version = text(&kind["apiVersion"]);
    let kind = text(&kind["kind"]);
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let mut resources = call.state.of_version(group, version);
    let unknown = || ParamsError::UnknownKind {
        api_version: api::registry::api_version(group, version).into_owned(),
        kind: kind.to_owned(),
    };
    let resource = resources
        .find(|resource| *resource.kind == *kind && resource.is_stored())
        .ok_or_else(unknown)?;

    // The namespace of the parameters defaults to the namespace of the request.
    let mut namespace = text(&reference["namespace"]);
    if resource.namespaced() && namespace.is_empty() {
        namespace = call.namespace();
        if namespace.is_empty() {
            return Err(ParamsError::MissingNamespace);
        }
    } else if !resource.namespaced() && !namespace.is_empty() {
        return Err(ParamsError::UnexpectedNamespace);
    }

    let group = resource.storage_group();
    let snapshot = call.state.snapshot;
    let parameters: Vec<Value> = match reference["name"].as_str().filter(|name| !name.is_empty()) {
        Some(name) => match object::find(snapshot, group, &resource.plural, namespace, name) {
            Some(parameter) => vec![parameter],
            None => Vec::new(),
        },
        None => {
            let selector = LabelSelector::from_object(&reference["selector"])
                .map_err(|error| ParamsError::InvalidSelector(error.to_string()))?;
            let prefix = storage_keys::namespace_prefix(group, &resource.plural, namespace);
            let entries = snapshot.prefix(prefix.as_bytes());
            let objects = entries.filter_map(|(_, entry)| object::parse(&entry.value()));
            objects
                .filter(|object| selector.matches(&object["metadata"]["labels"]))
                .collect()
        }
    };

    if parameters.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return Err(ParamsError::NotFound);
    }
    Ok(parameters)
}
