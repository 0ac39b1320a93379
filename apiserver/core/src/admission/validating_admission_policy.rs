//! ValidatingAdmissionPolicy: rejects a request that violates a policy, or warns the client.

use std::collections::BTreeMap;

use api::admission_policy::{CompiledPolicy, Validation};
use api::cel::CelValue as Cel;
use api::status::{Status, StatusCause};

use super::dynamic::evaluate::{CelBudget, CelInput, CelVariables};
use super::dynamic::{Matcher, params};
use super::plugin::prelude::*;
use crate::cluster_state::admission_policies::{AdmissionPolicy, PolicyBinding};

pub(super) mod type_checking;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        !admission
            .call
            .state
            .derived
            .policies()
            .validating
            .is_empty()
    },
    validate,
    ..Plugin::NO_OP
};

/// Maximum length of a message from `messageExpression`, in bytes.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
/// Maximum length of a value in `auditAnnotations`, in characters.
const MAX_ANNOTATION_CHARS: usize = 10 * 1024;
/// Maximum number of failed validations in an audit event.
const MAX_AUDITED_FAILURES: usize = 50;

/// The distinct values of `auditAnnotations` from all bindings and parameters, by key.
type Annotations = BTreeMap<String, Vec<String>>;

/// Violation of a policy.
#[derive(Default)]
struct Denial {
    message: String,
    /// Empty if the policy sets none.
    reason: String,
    /// Position in `spec.validations`.
    index: usize,
    /// Whether the policy cannot be evaluated. This rejects the request whatever the actions of the
    /// binding are.
    is_configuration_error: bool,
}

fn validate(admission: &mut Admission<'_>, object: &Value) -> PlanResult<()> {
    let call = admission.call;
    let matcher = Matcher::new(admission);
    let mut first_rejection = None;
    let mut audited_failures = Vec::new();
    let mut annotations = Annotations::new();

    // Evaluate all policies even after a rejection, so that the audit event is complete.
    for (policy, mut bindings) in call.state.derived.policies().validating.with_bindings() {
        let Some(matched) = matcher.matching_version(&policy.constraints, object) else {
            continue;
        };
        bindings.retain(|binding| matcher.matches_binding(&binding.constraints, object));
        if bindings.is_empty() {
            continue;
        }

        let input = CelInput::for_policy(&matcher, matcher.in_version(matched, object)?);
        for binding in bindings {
            for denial in evaluate_binding(call, policy, binding, &input, &mut annotations) {
                if binding.has_action("Audit")
                    && !denial.is_configuration_error
                    && audited_failures.len() < MAX_AUDITED_FAILURES
                {
                    audited_failures.push(json!({
                        "message": denial.message,
                        "policy": policy.name,
                        "binding": binding.name,
                        "expressionIndex": denial.index,
                        "validationActions": binding.spec["validationActions"],
                    }));
                }
                if denial.is_configuration_error || binding.has_action("Deny") {
                    first_rejection
                        .get_or_insert_with(|| rejection(admission, policy, binding, denial));
                } else if binding.has_action("Warn") {
                    admission.warnings.push(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': \
                         {}",
                        policy.name, binding.name, denial.message
                    ));
                }
            }
        }
    }

    for (key, values) in annotations {
        call.audit.add(key, values.join(", "));
    }
    if !audited_failures.is_empty() {
        call.audit.add(
            "validation.policy.admission.k8s.io/validation_failure",
            Value::from(audited_failures),
        );
    }
    match first_rejection {
        Some(rejection) => Err(rejection.into()),
        None => Ok(()),
    }
}

/// Returns the denials of a policy with the parameters of one binding.
fn evaluate_binding(
    call: &RequestContext<'_>,
    policy: &AdmissionPolicy,
    binding: &PolicyBinding,
    input: &CelInput<'_>,
    annotations: &mut Annotations,
) -> Vec<Denial> {
    let configuration_error = |why: String| match denial_for_error(policy, why) {
        Some(denial) => vec![Denial {
            is_configuration_error: true,
            ..denial
        }],
        None => Vec::new(),
    };
    let compiled = match policy.compiled() {
        Ok(compiled) => compiled,
        Err(error) => return configuration_error(format!("failed to configure policy: {error}")),
    };
    let parameters = match params::collect(call, policy, binding) {
        Ok(parameters) => parameters,
        Err(error) => return configuration_error(format!("failed to configure binding: {error}")),
    };

    let mut denials = Vec::new();
    for params in &parameters {
        let variables = input.variables(compiled, params);
        match variables.all_conditions_hold(&compiled.conditions) {
            Ok(true) => {
                denials.extend(evaluate_validations(policy, compiled, &variables));
                let errors = evaluate_audit_annotations(policy, compiled, &variables, annotations);
                denials.extend(errors.into_iter().flat_map(configuration_error));
            }
            Ok(false) => {}
            Err(why) => denials.extend(denial_for_error(policy, why.to_string())),
        }
    }
    denials
}

/// Returns the denial for an error, unless the policy ignores failures.
fn denial_for_error(policy: &AdmissionPolicy, message: String) -> Option<Denial> {
    if policy.ignore_failures {
        return None;
    }
    Some(Denial {
        message,
        ..Denial::default()
    })
}

fn evaluate_validations(
    policy: &AdmissionPolicy,
    compiled: &CompiledPolicy,
    variables: &CelVariables<'_>,
) -> Vec<Denial> {
    let mut budget = CelBudget::new();
    let mut denials = Vec::new();
    for (index, validation) in compiled.validations.iter().enumerate() {
        let expression = &validation.expression;
        match variables.evaluate(&expression.program, &expression.text, &mut budget) {
            Ok(Cel::Bool(true)) => {}
            Ok(_) => denials.push(Denial {
                message: denial_message(validation, variables, &mut budget),
                reason: validation.reason.to_string(),
                index,
                is_configuration_error: false,
            }),
            Err(why) => {
                if let Some(denial) = denial_for_error(policy, why.to_string()) {
                    denials.push(Denial { index, ..denial });
                }
            }
        }
    }
    denials
}

/// Returns the message for a validation that is not true.
fn denial_message(
    validation: &Validation,
    variables: &CelVariables<'_>,
    budget: &mut CelBudget,
) -> String {
    if let Some(program) = &validation.message_expression
        && let Ok(Cel::String(text)) =
            variables.evaluate(program, &validation.expression.text, budget)
    {
        let text = text.trim();
        if !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n') {
            return text.to_owned();
        }
    }

    if validation.message.is_empty() {
        format!("failed expression: {}", validation.expression.text.trim())
    } else {
        validation.message.to_string()
    }
}

/// Evaluates `auditAnnotations`. Returns the errors.
fn evaluate_audit_annotations(
    policy: &AdmissionPolicy,
    compiled: &CompiledPolicy,
    variables: &CelVariables<'_>,
    annotations: &mut Annotations,
) -> Vec<String> {
    let mut budget = CelBudget::new();
    let mut errors = Vec::new();
    for (annotation, spec) in compiled
        .annotations
        .iter()
        .zip(items(&policy.spec["auditAnnotations"]))
    {
        match variables.evaluate(&annotation.program, &annotation.text, &mut budget) {
            Ok(Cel::String(text)) if !text.trim().is_empty() => {
                let key = format!(
                    "{}/{}",
                    policy.name,
                    spec["key"].as_str().unwrap_or_default()
                );
                let value = text.trim().chars().take(MAX_ANNOTATION_CHARS).collect();
                let values = annotations.entry(key).or_default();
                if !values.contains(&value) {
                    values.push(value);
                }
            }
            Ok(Cel::String(_) | Cel::Null) => {}
            Ok(other) => errors.push(format!(
                "valueExpression '{}' resulted in unsupported return type: {}. Return type must \
                 be either string or null.",
                annotation.text,
                other.kind()
            )),
            Err(why) => errors.push(why.to_string()),
        }
    }
    errors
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

    let mut status =
        Status::forbidden(admission.call.resource, admission.attributes.name, &message);
    status.code = code;
    status.reason = reason;
    if let Some(details) = &mut status.details {
        details.causes.push(StatusCause {
            message,
            ..StatusCause::default()
        });
    }
    status.into()
}
