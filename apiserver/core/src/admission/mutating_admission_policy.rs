//! MutatingAdmissionPolicy: changes objects with the CEL expressions of the matching policies.

use api::admission_policy::{CompiledPolicy, Mutation};
use api::managed_fields;

use super::dynamic::admission_request::RequestKind;
use super::dynamic::evaluate::{CelBudget, CelInput, ConditionErrors, ExpressionError};
use super::dynamic::reinvocation::Mutator;
use super::dynamic::versions::VersionedObjects;
use super::dynamic::{Matcher, params};
use super::plugin::prelude::*;
use crate::cluster_state::admission_policies::{AdmissionPolicy, InvalidExpression, PolicyBinding};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| !admission.call.state.derived.policies().mutating.is_empty(),
    mutate,
    ..Plugin::NO_OP
};

/// Why a policy cannot change an object, in the wording of Kubernetes.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error("failed to configure policy: {0}")]
    Policy(#[from] InvalidExpression),
    #[error("failed to configure binding: {0}")]
    Binding(params::ParamsError),
    #[error(transparent)]
    Conditions(#[from] ConditionErrors),
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    #[error("result cannot be converted to JSON")]
    NotJson,
    #[error("error applying patch: {0}")]
    Patch(#[from] api::patch::PatchError),
    #[error("error applying patch: no corresponding type for {group}/{version}, Kind={kind}")]
    NoType {
        group: String,
        version: String,
        kind: String,
    },
    #[error("error applying patch: name, namespace, uid, apiVersion and kind may not be changed")]
    Identity,
}

fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> PlanResult<()> {
    // A deletion has no object to change.
    if object.is_null() {
        return Ok(());
    }

    let matcher = Matcher::new(admission);
    let policies = admission
        .call
        .state
        .derived
        .policies()
        .mutating
        .with_bindings();
    let bound_policies = policies
        .flat_map(|(policy, bindings)| bindings.into_iter().map(move |binding| (policy, binding)));
    for (index, (policy, binding)) in bound_policies.enumerate() {
        let mutator = Mutator::PolicyBinding(index);
        let Some(matched) = matcher.matching_version(&policy.constraints, object) else {
            continue;
        };
        if !matcher.matches_binding(&binding.constraints, object)
            || !admission.reinvocation.should_run(mutator, object)
        {
            continue;
        }

        let result = match apply(
            &matcher,
            policy,
            binding,
            matcher.in_version(matched, object)?,
        ) {
            Ok(changed) => Some(matcher.decode_changed(matched, changed)?),
            Err(_) if policy.ignore_failures => None,
            Err(why) => {
                let why = format!(
                    "policy '{}' with binding '{}' denied request: {why}",
                    policy.name, binding.name
                );
                return Err(admission.forbidden(object, why));
            }
        };
        admission
            .reinvocation
            .record(mutator, policy.reinvoke, object, result);
    }
    Ok(())
}

/// Returns the object after the mutations of a policy, with each parameter of a binding.
fn apply(
    matcher: &Matcher<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
    objects: VersionedObjects<'_>,
) -> Result<Value, MutationError> {
    let compiled = policy.compiled()?;
    let parameters =
        params::collect(matcher.call, policy, binding).map_err(MutationError::Binding)?;
    let request_kind = RequestKind::for_resource(matcher.call, objects.resource);
    let mut input = CelInput::for_policy(matcher, objects);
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
) -> Result<(), MutationError> {
    if !input
        .variables(compiled, params)
        .all_conditions_hold(&compiled.conditions)?
    {
        return Ok(());
    }

    let mut budget = CelBudget::new();
    for mutation in &compiled.mutations {
        let patch = evaluate_patch(mutation, compiled, input, params, &mut budget)?;
        let object = input.object_mut();
        if mutation.is_patch {
            let mut patched = object.clone();
            match api::patch::json(&mut patched, &patch) {
                Ok(()) => *object = patched,
                // A `test` operation is a condition for the whole patch.
                Err(api::patch::PatchError::TestFailed(_)) => {}
                Err(error) => return Err(error.into()),
            }
        } else {
            let identity = ["apiVersion", "kind", "metadata"].map(|field| object[field].clone());
            let schema = request_kind.schema.ok_or_else(|| MutationError::NoType {
                group: request_kind.group.to_owned(),
                version: request_kind.version.to_owned(),
                kind: request_kind.kind.to_owned(),
            })?;
            *object = managed_fields::merge_only(request_kind.schemas, schema, object, &patch);
            check_identity(&identity, object)?;
        }
    }
    Ok(())
}

fn evaluate_patch(
    mutation: &Mutation,
    compiled: &CompiledPolicy,
    input: &CelInput<'_>,
    params: &Value,
    budget: &mut CelBudget,
) -> Result<Value, MutationError> {
    let variables = input.variables(compiled, params);
    let value = variables.evaluate(
        &mutation.expression.program,
        &mutation.expression.text,
        budget,
    )?;
    value.to_json().ok_or(MutationError::NotJson)
}

/// Checks that a policy has not changed the identity of an object.
fn check_identity(
    [version, kind, metadata]: &[Value; 3],
    object: &Value,
) -> Result<(), MutationError> {
    let is_unchanged = object["apiVersion"] == *version
        && object["kind"] == *kind
        && ["name", "namespace", "uid"]
            .iter()
            .all(|field| object["metadata"][*field] == metadata[*field]);
    if is_unchanged {
        Ok(())
    } else {
        Err(MutationError::Identity)
    }
}
