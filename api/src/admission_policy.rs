//! Compiles the CEL expressions of ValidatingAdmissionPolicies and MutatingAdmissionPolicies.
//!
//! A policy is compiled for validation when it is written, and again when it is first evaluated.

use std::sync::Arc;

use serde_json::Value;

use crate::cel::{CelObjectType, CelType, DeclType, Environment, Program};
use crate::field_error::FieldError;
use crate::json::fields::{items, text};

/// Binding indexes of the variables that are available in all expressions.
pub mod variable_index {
    /// `object`: the object from the request.
    pub const OBJECT: usize = 0;
    /// `oldObject`: the existing object.
    pub const OLD: usize = 1;
    /// `request`: the request itself.
    pub const REQUEST: usize = 2;
    /// `namespaceObject`: the namespace of the object.
    pub const NAMESPACE: usize = 3;
    /// `authorizer`: runs authorization checks for the user of the request.
    pub const AUTHORIZER: usize = 4;
    /// `authorizer.requestResource`: authorization check for the requested resource.
    pub const REQUEST_RESOURCE: usize = 5;
    /// `params`: the parameter object from the binding's `paramRef`. Not declared if the policy has no `paramKind`.
    pub const PARAMS: usize = 6;
    /// The first entry of `spec.variables`; the others follow.
    pub const VARIABLES: usize = 7;
}

/// Compiled expressions of a policy.
#[derive(Debug, Default)]
pub struct CompiledPolicy {
    /// `variables`, in order. Each can use the previous ones.
    pub variables: Vec<Program>,
    /// `matchConditions`.
    pub conditions: Vec<CompiledExpression>,
    /// `validations`.
    pub validations: Vec<Validation>,
    /// `auditAnnotations`.
    pub annotations: Vec<CompiledExpression>,
    /// `mutations`.
    pub mutations: Vec<Mutation>,
}

/// Compiled expression with its source text.
#[derive(Debug)]
pub struct CompiledExpression {
    /// Source text.
    pub text: Box<str>,
    /// Compiled program.
    pub program: Program,
}

/// Entry of `spec.validations`.
#[derive(Debug)]
pub struct Validation {
    /// Condition that must be true.
    pub expression: CompiledExpression,
    /// Message for a failed validation; empty if not set.
    pub message: Box<str>,
    /// Expression that returns the message.
    pub message_expression: Option<Program>,
    /// Status reason for a failed validation; empty if not set.
    pub reason: Box<str>,
}

/// Entry of `spec.mutations`.
#[derive(Debug)]
pub struct Mutation {
    /// Expression that returns the change.
    pub expression: CompiledExpression,
    /// Whether the result is a list of `JSONPatch` operations. Otherwise it is an `Object` to apply.
    pub is_patch: bool,
}

/// CEL types of a policy's objects and parameters; `None` if unknown at compile time.
#[derive(Clone, Debug, Default)]
pub struct PolicyTypes {
    /// Type of `object` and `oldObject`.
    pub object: Option<Arc<DeclType>>,
    /// Type of `params`.
    pub params: Option<Arc<DeclType>>,
}

struct Compiler {
    environment: Environment,
    errors: Vec<FieldError>,
}

/// Returns the environment with all variables that the expressions of a policy can use, except `variables`.
pub fn environment(kinds: &PolicyTypes, has_params: bool) -> Environment {
    let any = || Arc::new(DeclType::plain(CelType::Dyn));
    let object = kinds.object.clone().unwrap_or_else(any);
    // Reserve the binding index with a name that no expression can contain.
    let params = if has_params { "params" } else { "no params" };
    Environment::new()
        .with("object", object.clone())
        .with("oldObject", object)
        .with("request", DeclType::plain(request()))
        .with("namespaceObject", DeclType::plain(namespace()))
        .with(
            "authorizer",
            DeclType::plain(CelType::Opaque("kubernetes.authorization.Authorizer")),
        )
        .with(
            "authorizer.requestResource",
            DeclType::plain(CelType::Opaque("kubernetes.authorization.ResourceCheck")),
        )
        .with(params, kinds.params.clone().unwrap_or_else(any))
}

/// Compiles the expressions of a policy's `spec`. Returns the valid ones, and the errors of the others.
pub fn compile(spec: &Value, kinds: &PolicyTypes) -> (CompiledPolicy, Vec<FieldError>) {
    let mut compiler = Compiler {
        environment: environment(kinds, spec["paramKind"].is_object()),
        errors: Vec::new(),
    };
    let mut compiled = CompiledPolicy::default();
    for (at, condition) in items(&spec["matchConditions"]).iter().enumerate() {
        let path = format!("spec.matchConditions[{at}].expression");
        compiled.conditions.extend(compiler.expression(
            &path,
            &condition["expression"],
            &[CelType::Bool],
        ));
    }
    for (at, variable) in items(&spec["variables"]).iter().enumerate() {
        let path = format!("spec.variables[{at}].expression");
        let program = compiler.expression(&path, &variable["expression"], &[]);
        // Declare an invalid variable as `dyn`, to avoid follow-up errors in expressions that use it.
        let kind = program
            .as_ref()
            .map_or(CelType::Dyn, |found| found.program.result().clone());
        let name = format!("variables.{}", text(&variable["name"]));
        compiler.environment = compiler.environment.with(&name, DeclType::plain(kind));
        compiled
            .variables
            .extend(program.map(|found| found.program));
    }
    for (at, validation) in items(&spec["validations"]).iter().enumerate() {
        let path = format!("spec.validations[{at}].expression");
        let expression = compiler.expression(&path, &validation["expression"], &[CelType::Bool]);
        let path = format!("spec.validations[{at}].messageExpression");
        let message_expression = match text(&validation["messageExpression"]) {
            "" => None,
            _ => compiler.expression(&path, &validation["messageExpression"], &[CelType::String]),
        };
        let Some(expression) = expression else {
            continue;
        };
        compiled.validations.push(Validation {
            expression,
            message: text(&validation["message"]).trim().into(),
            message_expression: message_expression.map(|found| found.program),
            reason: text(&validation["reason"]).into(),
        });
    }
    for (at, annotation) in items(&spec["auditAnnotations"]).iter().enumerate() {
        let path = format!("spec.auditAnnotations[{at}].valueExpression");
        let kinds = [CelType::String, CelType::Null];
        compiled.annotations.extend(compiler.expression(
            &path,
            &annotation["valueExpression"],
            &kinds,
        ));
    }
    compiler.environment = compiler
        .environment
        .with_struct("Object")
        .with_struct("JSONPatch");
    for (at, mutation) in items(&spec["mutations"]).iter().enumerate() {
        compiled.mutations.extend(compiler.mutation(at, mutation));
    }
    (compiled, compiler.errors)
}

/// Returns the compilation errors of a policy's `spec` as field errors.
pub(crate) fn errors(spec: &Value) -> Vec<FieldError> {
    compile(spec, &PolicyTypes::default()).1
}

/// Returns the compilation errors of the `matchConditions` of the webhook at `path` as field errors.
pub(crate) fn webhook_errors(webhook: &Value, path: &str) -> impl Iterator<Item = FieldError> {
    errors(webhook).into_iter().map(move |error| FieldError {
        path: error.path.replacen("spec", path, 1),
        ..error
    })
}

// === impl Compiler ===

impl Compiler {
    fn expression(
        &mut self,
        path: &str,
        value: &Value,
        expected: &[CelType],
    ) -> Option<CompiledExpression> {
        let text = text(value);
        // Required expressions are checked by the validation of the policy.
        if text.trim().is_empty() {
            return None;
        }
        let detail = match self.environment.compile(text) {
            Ok(program) => match mismatch(program.result(), expected) {
                None => {
                    return Some(CompiledExpression {
                        text: text.into(),
                        program,
                    });
                }
                Some(detail) => detail,
            },
            Err(error) => format!("compilation failed: {error}"),
        };
        self.errors.push(FieldError::invalid(path, text, detail));
        None
    }

    fn mutation(&mut self, at: usize, mutation: &Value) -> Option<Mutation> {
        let is_patch = text(&mutation["patchType"]) == "JSONPatch";
        let source = if is_patch {
            "jsonPatch"
        } else {
            "applyConfiguration"
        };
        let expected = if is_patch {
            CelType::Struct("JSONPatch".into()).list()
        } else {
            CelType::Struct("Object".into())
        };
        let path = format!("spec.mutations[{at}].{source}.expression");
        let expression = self.expression(&path, &mutation[source]["expression"], &[expected])?;
        Some(Mutation {
            expression,
            is_patch,
        })
    }
}

/// Returns an error message if `found` is not one of the `expected` types.
fn mismatch(found: &CelType, expected: &[CelType]) -> Option<String> {
    let fits = |expected: &CelType| match (expected, found) {
        (_, CelType::Dyn) => true,
        // The element type of `[]` is unknown.
        (CelType::List(_), CelType::List(element))
            if matches!(**element, CelType::Dyn | CelType::TypeVar(_)) =>
        {
            true
        }
        (expected, found) => expected == found,
    };
    if expected.is_empty() || expected.iter().any(fits) {
        return None;
    }
    let names: Vec<String> = expected.iter().map(ToString::to_string).collect();
    Some(match names.as_slice() {
        [one] => format!("must evaluate to {one} but got {found}"),
        several => format!(
            "must evaluate to one of [{}] but got {found}",
            several.join(" ")
        ),
    })
}

/// Type of `request`: an AdmissionRequest without the objects.
fn request() -> CelType {
    let kind = |name: &str, last: &str| {
        CelObjectType::of(
            name,
            [
                ("group", CelType::String),
                ("version", CelType::String),
                (last, CelType::String),
            ],
        )
    };
    let version_kind = || kind("kubernetes.GroupVersionKind", "kind");
    let version_resource = || kind("kubernetes.GroupVersionResource", "resource");
    let user = CelObjectType::of(
        "kubernetes.UserInfo",
        [
            ("username", CelType::String),
            ("uid", CelType::String),
            ("groups", CelType::String.list()),
            ("extra", CelType::String.list().map()),
        ],
    );
    CelObjectType::of(
        "kubernetes.AdmissionRequest",
        [
            ("kind", version_kind()),
            ("resource", version_resource()),
            ("subResource", CelType::String),
            ("requestKind", version_kind()),
            ("requestResource", version_resource()),
            ("requestSubResource", CelType::String),
            ("name", CelType::String),
            ("namespace", CelType::String),
            ("operation", CelType::String),
            ("userInfo", user),
            ("dryRun", CelType::Bool),
            ("options", CelType::Dyn),
        ],
    )
}

/// Type of `namespaceObject`: a Namespace without its frequently changing fields.
fn namespace() -> CelType {
    let metadata = CelObjectType::of(
        "kubernetes.NamespaceMetadata",
        [
            ("name", CelType::String),
            ("generateName", CelType::String),
            ("labels", CelType::String.map()),
            ("annotations", CelType::String.map()),
            ("uid", CelType::String),
            ("creationTimestamp", CelType::Dyn),
            ("deletionGracePeriodSeconds", CelType::Int),
            ("deletionTimestamp", CelType::Dyn),
            ("generation", CelType::Int),
            ("resourceVersion", CelType::String),
            ("finalizers", CelType::String.list()),
        ],
    );
    let spec = CelObjectType::of(
        "kubernetes.NamespaceSpec",
        [("finalizers", CelType::String.list())],
    );
    let status = CelObjectType::of("kubernetes.NamespaceStatus", [("phase", CelType::String)]);
    CelObjectType::of(
        "kubernetes.Namespace",
        [("metadata", metadata), ("spec", spec), ("status", status)],
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(spec: Value) -> Vec<String> {
        let (_, errors) = compile(&spec, &PolicyTypes::default());
        errors
            .into_iter()
            .map(|error| format!("{}: {}", error.path, error.detail))
            .collect()
    }

    #[test]
    fn compiles_expressions_with_declared_variables() {
        let spec = json!({
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "matchConditions": [{"name": "a", "expression": "request.operation == 'CREATE'"}],
            "variables": [
                {"name": "limit", "expression": "int(params.data.limit)"},
                {"name": "ok", "expression": "object.spec.replicas <= variables.limit"},
            ],
            "validations": [
                {"expression": "variables.ok && namespaceObject.metadata.name != 'x'",
                    "messageExpression": "'at most ' + string(variables.limit)"},
                {"expression": "authorizer.requestResource.check('delete').allowed()"},
            ],
            "auditAnnotations": [{"key": "a", "valueExpression": "request.userInfo.username"}],
        });
        assert_eq!(errors(spec), Vec::<String>::new());
    }

    #[test]
    fn reports_invalid_expressions_with_field_paths() {
        let spec = json!({
            "variables": [{"name": "a", "expression": "1"}],
            "validations": [
                {"expression": "variables.a"},
                {"expression": "params.x == 1"},
                {"expression": "variables.b == 1"},
                {"expression": "request.x == 1", "messageExpression": "1"},
            ],
        });
        let errors = errors(spec);
        assert_eq!(
            errors[0],
            "spec.validations[0].expression: must evaluate to bool but got int"
        );
        assert!(
            errors[1].contains("undeclared reference to 'params' (in container '')"),
            "{}",
            errors[1]
        );
        assert!(
            errors[2].contains("undeclared reference to 'variables' (in container '')"),
            "{}",
            errors[2]
        );
        assert!(errors[3].contains("undefined field 'x'"), "{}", errors[3]);
        assert_eq!(
            errors[4],
            "spec.validations[3].messageExpression: must evaluate to string but got int"
        );
    }

    #[test]
    fn mutations_return_objects_or_patches() {
        let mutation = |kind: &str, source: &str, expression: &str| {
            errors(json!({"mutations": [{"patchType": kind, source: {"expression": expression}}]}))
        };
        let apply =
            |expression: &str| mutation("ApplyConfiguration", "applyConfiguration", expression);
        let patch = |expression: &str| mutation("JSONPatch", "jsonPatch", expression);
        assert!(apply("Object{spec: Object.spec{replicas: 3}}").is_empty());
        assert!(patch("[JSONPatch{op: 'add', path: '/metadata/labels/a', value: 'b'}]").is_empty());
        assert!(patch("[]").is_empty());
        assert!(apply("Object{spec: Object.status{}}")[0].contains(
            "expected type of field 'spec' is 'Object.spec' but provided type is 'Object.status'"
        ));
        assert!(
            apply("{'spec': 1}")[0].contains("must evaluate to Object but got map(string, int)")
        );
        assert!(apply("Other{}")[0].contains("undeclared reference to 'Other'"));
    }
}
