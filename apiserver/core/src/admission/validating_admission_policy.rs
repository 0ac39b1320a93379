//! ValidatingAdmissionPolicy: rejects a request that violates a policy, or warns the client.

use api::admission_policy::{CompiledPolicy, Validation};
use api::cel::CelValue as Cel;
use api::status::{Status, StatusCause};

use super::dynamic::evaluate::{CelBudget, CelInput, CelVariables};
use super::dynamic::{Matcher, params};
use super::plugin::prelude::*;
use crate::cluster_state::admission_policies::{AdmissionPolicy, PolicyBinding};

pub(super) mod type_checking;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| !admission.call.state.derived.policies().validating.is_empty(),
    validate,
    ..Plugin::NO_OP
};

/// Maximum length of a message from `messageExpression`, in bytes.
const MAX_MESSAGE: usize = 5 * 1024;

/// Violation of a policy.
struct Denial {
    message: String,
    /// Empty if the policy sets none.
    reason: String,
}

fn validate(admission: &mut Admission<'_>, object: &Value) -> PlanResult<()> {
    let (call, matcher) = (admission.call, Matcher::new(admission));
    for (policy, mut bindings) in call.state.derived.policies().validating.with_bindings() {
        let Some(matched) = matcher.matching_version(&policy.constraints, object) else { continue };
        bindings.retain(|binding| matcher.matches_binding(&binding.constraints, object));
        if bindings.is_empty() {
            continue;
        }
        let input = CelInput::of_policy(&matcher, matcher.in_version(matched, object)?);
        for binding in bindings {
            for denial in denials(call, policy, binding, &input) {
                if denial.is_configuration || binding.has_action("Deny") {
                    return Err(rejection(admission, policy, binding, denial.denial).into());
                }
                if binding.has_action("Warn") {
                    admission.warnings.push(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                        policy.name, binding.name, denial.denial.message
                    ));
                }
            }
        }
    }
    Ok(())
}

/// A denial. Configuration errors reject the request whatever the actions of the binding are.
struct PolicyDenial {
    denial: Denial,
    is_configuration: bool,
}

/// Returns the denials of a policy with the parameters of one binding.
fn denials(
    call: &RequestContext<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
    input: &CelInput<'_>,
) -> Vec<PolicyDenial> {
    let configuration_error = |why: String| match policy.ignore_failures {
        true => Vec::new(),
        false => {
            let denial = Denial { message: why, reason: String::new() };
            vec![PolicyDenial { denial, is_configuration: true }]
        }
    };
    let compiled = match policy.compiled() {
        Ok(compiled) => compiled,
        Err(error) => return configuration_error(format!("failed to configure policy: {error}")),
    };
    let parameters = match params::collect(call, policy, binding) {
        Ok(parameters) => parameters,
        Err(error) => return configuration_error(format!("failed to configure binding: {error}")),
    };
    let mut found = Vec::new();
    for params in &parameters {
        let variables = input.variables(compiled, params);
        let denied = evaluate(policy, compiled, &variables);
        found.extend(denied.into_iter().map(|denial| PolicyDenial { denial, is_configuration: false }));
        if let Err(error) = annotate(compiled, &variables)
            && !policy.ignore_failures
        {
            let denial = Denial { message: error, reason: String::new() };
            found.push(PolicyDenial { denial, is_configuration: true });
        }
    }
    found
}

fn evaluate(
    policy: &AdmissionPolicy,
    compiled: &CompiledPolicy,
    variables: &CelVariables<'_>,
) -> Vec<Denial> {
    // Evaluation errors deny the request, unless the policy ignores failures.
    let error =
        |message: String| (!policy.ignore_failures).then_some(Denial { message, reason: String::new() });
    match variables.all_hold(&compiled.conditions) {
        Ok(true) => {}
        Ok(false) => return Vec::new(),
        Err(why) => return error(why).into_iter().collect(),
    }
    let mut budget = CelBudget::new();
    let mut denials = Vec::new();
    for validation in &compiled.validations {
        let expression = &validation.expression;
        match variables.value(&expression.program, &expression.text, &mut budget) {
            Ok(Cel::Bool(true)) => {}
            Ok(_) => denials.push(Denial {
                message: message(validation, variables, &mut budget),
                reason: validation.reason.to_string(),
            }),
            Err(why) => denials.extend(error(why)),
        }
    }
    denials
}

/// Returns the message for a validation that is not true.
fn message(validation: &Validation, variables: &CelVariables<'_>, budget: &mut CelBudget) -> String {
    let text = validation.message_expression.as_ref().and_then(|message| {
        match variables.value(message, &validation.expression.text, budget) {
            Ok(Cel::String(text)) => Some(text.trim().to_owned()),
            _ => None,
        }
    });
    let fits = |text: &String| !text.is_empty() && text.len() <= MAX_MESSAGE && !text.contains('\n');
    match text.filter(fits) {
        Some(text) => text,
        None if !validation.message.is_empty() => validation.message.to_string(),
        None => format!("failed expression: {}", validation.expression.text.trim()),
    }
}

/// Evaluates `auditAnnotations`. There is no audit log, but evaluation errors deny the request.
fn annotate(compiled: &CompiledPolicy, variables: &CelVariables<'_>) -> Result<(), String> {
    let mut budget = CelBudget::new();
    for annotation in &compiled.annotations {
        match variables.value(&annotation.program, &annotation.text, &mut budget)? {
            Cel::String(_) | Cel::Null => {}
            other => {
                return Err(format!(
                    "valueExpression '{}' resulted in unsupported return type: {}. Return type must be either string or null.",
                    annotation.text,
                    other.kind()
                ));
            }
        }
    }
    Ok(())
}

fn rejection(
    admission: &Admission<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
    denial: Denial,
) -> ApiError {
    let message = format!(
        "ValidatingAdmissionPolicy '{}' with binding '{}' denied request: {}",
        policy.name, binding.name, denial.message
    );
    let (code, reason) = match denial.reason.as_str() {
        "Forbidden" => (403, "Forbidden"),
        "Unauthorized" => (401, "Unauthorized"),
        "RequestEntityTooLarge" => (413, "RequestEntityTooLarge"),
        _ => (422, "Invalid"),
    };
    let mut status = Status::forbidden(admission.call.resource, admission.attributes.name, &message);
    (status.code, status.reason) = (code, reason);
    if let Some(details) = &mut status.details {
        details.causes.push(StatusCause { message, ..StatusCause::default() });
    }
    status.into()
}
