//! Type checking of validating policies: compiles their expressions for the types of the resources
//! that they match. The status of the policy shows the warnings; they reject nothing.

use std::sync::Arc;

use api::admission_policy::{PolicyTypes, compile};
use api::cel::{self, DeclType};
use api::kinds;
use api::registry::Resource;
use serde_json::{Value, json};

use crate::cluster_state::match_constraints::MatchConstraints;
use crate::object;
use crate::request_context::RequestContext;

/// Maximum number of resource types to check.
const MAX_TYPES: usize = 10;

/// Writes the type checking result into the status of a policy. `old` is the previous policy.
pub(crate) fn update_policy_status(
    call: &RequestContext<'_>,
    new: &mut Value,
    old: Option<&Value>,
) {
    if !call.is(kinds::VALIDATING_ADMISSION_POLICY) {
        return;
    }
    if old.is_some_and(|old| old["spec"] == new["spec"] && old["status"].is_object()) {
        return;
    }

    let warnings = expression_warnings(call, &new["spec"]);
    let generation = new["metadata"]["generation"].as_i64().unwrap_or(1);
    let type_checking = if warnings.is_empty() {
        json!({})
    } else {
        json!({"expressionWarnings": warnings})
    };
    let status = object::object_field_mut(new, "status");
    status.insert("observedGeneration".into(), generation.into());
    status.insert("typeChecking".into(), type_checking);
}

fn expression_warnings(call: &RequestContext<'_>, spec: &Value) -> Vec<Value> {
    let constraints = MatchConstraints::parse(&spec["matchConstraints"], "resourceRules");
    let served = constraints
        .explicit_resources()
        .into_iter()
        .filter_map(|(group, version, plural)| call.state.resource(&group, &version, &plural));
    let params = param_type(call, spec);

    // Field paths with the warnings from all types.
    let mut warnings_by_path: Vec<(String, String)> = Vec::new();
    for resource in served.take(MAX_TYPES) {
        let Some(object) = cel_type(&resource) else {
            continue;
        };
        let types = PolicyTypes {
            object: Some(object),
            params: params.clone(),
        };
        let (_, errors) = compile(spec, &types);
        for error in errors
            .into_iter()
            .filter(|error| error.path.starts_with("spec.validations"))
        {
            let Some(detail) = error.detail.strip_prefix("compilation failed: ") else {
                continue;
            };
            let line = format!(
                "{}, Kind={}: {detail}\n",
                group_version(&resource),
                resource.kind
            );
            match warnings_by_path
                .iter_mut()
                .find(|(path, _)| *path == error.path)
            {
                Some((_, warning)) => *warning = format!("{warning}\n{line}"),
                None => warnings_by_path.push((error.path, line)),
            }
        }
    }

    warnings_by_path
        .into_iter()
        .map(|(path, warning)| json!({"fieldRef": path, "warning": warning}))
        .collect()
}

/// Formats group and version as Go does: `/v1` for the core group.
fn group_version(resource: &Resource) -> String {
    format!("{}/{}", resource.group, resource.version)
}

fn param_type(call: &RequestContext<'_>, spec: &Value) -> Option<Arc<DeclType>> {
    let text = |field: &str| spec["paramKind"][field].as_str().unwrap_or_default();
    let (group, version) = text("apiVersion")
        .rsplit_once('/')
        .unwrap_or(("", text("apiVersion")));
    let mut resources = call.state.of_version(group, version);
    cel_type(resources.find(|resource| resource.kind == text("kind"))?)
}

fn cel_type(resource: &Resource) -> Option<Arc<DeclType>> {
    cel::resource_decl_type(resource.schemas(), resource.schema, &resource.kind).map(Arc::new)
}
