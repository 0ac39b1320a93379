//! MutatingAdmissionPolicy: changes objects with the CEL expressions of the matching policies.

use api::admission_policy::{CompiledPolicy, Mutation};
use api::managed_fields;

use super::dynamic::admission_request::RequestKind;
use super::dynamic::evaluate::{CelBudget, CelInput};
use super::dynamic::reinvocation::Mutator;
use super::dynamic::versions::VersionedObjects;
use super::dynamic::{Matcher, params};
use super::plugin::prelude::*;
use crate::cluster_state::admission_policies::{AdmissionPolicy, PolicyBinding};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| !admission.call.state.derived.policies().mutating.is_empty(),
    mutate,
    ..Plugin::NO_OP
};

fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> PlanResult<()> {
    if object.is_null() {
        return Ok(());
    }
    let matcher = Matcher::new(admission);
    let policies = admission.call.state.derived.policies().mutating.with_bindings();
    let bound =
        policies.flat_map(|(policy, bindings)| bindings.into_iter().map(move |binding| (policy, binding)));
    for (index, (policy, binding)) in bound.enumerate() {
        let mutator = Mutator::PolicyBinding(index);
        let Some(matched) = matcher.matching_version(&policy.constraints, object) else { continue };
        if !matcher.matches_binding(&binding.constraints, object)
            || !admission.reinvocation.should_run(mutator, object)
        {
            continue;
        }
        let result = match apply(&matcher, policy, binding, matcher.in_version(matched, object)?) {
            Ok(changed) => Some(matcher.decode_changed(matched, changed)?),
            Err(_) if policy.ignore_failures => None,
            Err(why) => {
                let why =
                    format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name);
                return Err(admission.forbidden(object, why));
            }
        };
        admission.reinvocation.record(mutator, policy.reinvoke, object, result);
    }
    Ok(())
}

/// Returns the object after the mutations of a policy, with each parameter of a binding.
fn apply(
    matcher: &Matcher<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
    objects: VersionedObjects<'_>,
) -> Result<Value, String> {
    let compiled = policy.compiled().map_err(|error| format!("failed to configure policy: {error}"))?;
    let parameters = params::collect(matcher.call, policy, binding)
        .map_err(|error| format!("failed to configure binding: {error}"))?;
    let request_kind = RequestKind::of(matcher.call, objects.resource);
    let mut input = CelInput::of_policy(matcher, objects);
    for params in &parameters {
        apply_mutations(compiled, &mut input, params, request_kind)?;
    }
    Ok(input.object_mut().take())
}

/// Applies the mutations of a policy, one after the other.
fn apply_mutations(
    compiled: &CompiledPolicy,
    input: &mut CelInput<'_>,
    params: &Value,
    request_kind: RequestKind<'_>,
) -> Result<(), String> {
    if !input.variables(compiled, params).all_hold(&compiled.conditions)? {
        return Ok(());
    }
    let mut budget = CelBudget::new();
    for mutation in &compiled.mutations {
        let patch = evaluate_patch(mutation, compiled, input, params, &mut budget)?;
        let object = input.object_mut();
        let patch_error = |why: String| format!("error applying patch: {why}");
        match mutation.is_patch {
            true => {
                let mut patched = object.clone();
                match api::patch::json(&mut patched, &patch) {
                    Ok(()) => *object = patched,
                    // A `test` operation is a condition for the whole patch.
                    Err(api::patch::PatchError::TestFailed(_)) => {}
                    Err(error) => return Err(patch_error(error.to_string())),
                }
            }
            false => {
                let names = ["apiVersion", "kind", "metadata"].map(|field| object[field].clone());
                let schema = request_kind.schema.ok_or_else(|| patch_error(no_type(&request_kind)))?;
                *object = managed_fields::merge_only(request_kind.schemas, schema, object, &patch);
                check_identity(&names, object).map_err(patch_error)?;
            }
        }
    }
    Ok(())
}

fn no_type(request_kind: &RequestKind<'_>) -> String {
    format!(
        "no corresponding type for {}/{}, Kind={}",
        request_kind.group, request_kind.version, request_kind.kind
    )
}

fn evaluate_patch(
    mutation: &Mutation,
    compiled: &CompiledPolicy,
    input: &CelInput<'_>,
    params: &Value,
    budget: &mut CelBudget,
) -> Result<Value, String> {
    let variables = input.variables(compiled, params);
    let value = variables.value(&mutation.expression.program, &mutation.expression.text, budget)?;
    value.to_json().ok_or_else(|| "result cannot be converted to JSON".to_owned())
}

/// Checks that a policy has not changed the identity of an object.
fn check_identity([version, kind, metadata]: &[Value; 3], object: &Value) -> Result<(), String> {
    let same = object["apiVersion"] == *version
        && object["kind"] == *kind
        && ["name", "namespace", "uid"].iter().all(|field| object["metadata"][*field] == metadata[*field]);
    if same { Ok(()) } else { Err("name, namespace, uid, apiVersion and kind may not be changed".to_owned()) }
}
