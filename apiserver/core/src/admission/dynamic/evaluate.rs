//! Evaluation of policy expressions, and their variables.

use std::cell::RefCell;
use std::fmt;

use api::admission_policy::{CompiledExpression, CompiledPolicy, variable_index};
use api::cel::{
    AccessAttributes, AccessChecker, AccessDecision, Activation, CelValue as Cel, EvalError,
    EvalResult, PER_CALL_LIMIT, Program, RUNTIME_COST_BUDGET,
};
use serde_json::{Value, json};

use super::versions::VersionedObjects;
use super::{Matcher, admission_request};
use crate::authz::{self, AuthzAttributes};
use crate::request_context::RequestContext;
use crate::user::User;

/// Cost budget of all `matchConditions` of a policy.
const CONDITIONS_BUDGET: u64 = RUNTIME_COST_BUDGET / 4;

/// Why an expression has no value, in the wording of Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(in crate::admission) enum ExpressionError {
    #[error(
        "validation failed due to running out of cost budget, no further validation rules will be \
         run"
    )]
    OutOfBudget,
    #[error("expression '{text}' resulted in error: {error}")]
    Failed { text: String, error: EvalError },
}

/// Errors of `matchConditions`, at least one.
#[derive(Debug, thiserror::Error)]
pub(in crate::admission) struct ConditionErrors(Vec<ExpressionError>);

/// Input of a policy's expressions: the request in the version that the policy matches, and related
/// data.
pub(in crate::admission) struct CelInput<'a> {
    object: Value,
    old: Value,
    request: Value,
    namespace: Value,
    authorizer: UserAuthorizer<'a>,
    request_attributes: AccessAttributes,
}

/// Variables of one evaluation. The variables that the policy defines are computed at first use.
pub(in crate::admission) struct CelVariables<'a> {
    compiled: &'a CompiledPolicy,
    predefined: [Cel<'a>; variable_index::VARIABLES],
    /// Results of the policy's variables; `None` for a variable that has not been used yet.
    cache: RefCell<Vec<Option<EvalResult<'a>>>>,
}

/// Remaining cost budget for the expressions of a policy.
pub(in crate::admission) struct CelBudget {
    remaining: u64,
}

/// Authorizer for the user of the request.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("UserAuthorizer({:?})", call.user.name)]
struct UserAuthorizer<'a> {
    call: RequestContext<'a>,
}

// === impl CelInput ===

impl<'a> CelInput<'a> {
    /// Creates the input of a policy.
    pub fn for_policy(matcher: &Matcher<'a>, objects: VersionedObjects<'_>) -> CelInput<'a> {
        CelInput {
            namespace: visible_fields(&matcher.namespace),
            ..CelInput::for_webhook(matcher, objects)
        }
    }

    /// Creates the input of the `matchConditions` of a webhook. `namespaceObject` is null.
    pub fn for_webhook(matcher: &Matcher<'a>, objects: VersionedObjects<'_>) -> CelInput<'a> {
        let call = matcher.call;
        let attributes = &matcher.attributes;
        let info = &call.request.info;
        CelInput {
            object: objects.object,
            old: objects.old,
            request: Value::Object(admission_request::build_request(
                call,
                attributes,
                objects.resource,
            )),
            namespace: Value::Null,
            authorizer: UserAuthorizer { call: *call },
            request_attributes: AccessAttributes {
                group: info.group.clone(),
                resource: info.resource.clone(),
                subresource: info.subresource.clone(),
                namespace: info.namespace.clone(),
                name: attributes.name.to_owned(),
                ..AccessAttributes::default()
            },
        }
    }

    pub fn object_mut(&mut self) -> &mut Value {
        &mut self.object
    }

    /// Returns the variables, with `params` as the parameters.
    pub fn variables<'v>(
        &'v self,
        compiled: &'v CompiledPolicy,
        params: &'v Value,
    ) -> CelVariables<'v> {
        let to_cel = |value: &'v Value| Cel::from_json(value);
        let predefined = [
            to_cel(&self.object),
            to_cel(&self.old),
            to_cel(&self.request),
            to_cel(&self.namespace),
            Cel::authorizer(&self.authorizer),
            Cel::request_resource(&self.authorizer, self.request_attributes.clone()),
            to_cel(params),
        ];
        let cache = RefCell::new(vec![None; compiled.variables.len()]);
        CelVariables {
            compiled,
            predefined,
            cache,
        }
    }
}

/// Returns the fields of a namespace that expressions can access.
fn visible_fields(namespace: &Value) -> Value {
    if namespace.is_null() {
        return Value::Null;
    }
    let mut metadata = namespace["metadata"].clone();
    if let Value::Object(map) = &mut metadata {
        map.remove("managedFields");
        map.remove("ownerReferences");
    }
    json!({
        "metadata": metadata,
        "spec": namespace["spec"],
        "status": {"phase": namespace["status"]["phase"]},
    })
}

// === impl CelVariables ===

impl<'a> Activation<'a> for CelVariables<'a> {
    fn get(&self, index: usize, spent: &mut u64, limit: u64) -> EvalResult<'a> {
        if let Some(value) = self.predefined.get(index) {
            return Ok(value.clone());
        }

        let policy_index = index - variable_index::VARIABLES;
        if let Some(Some(result)) = self.cache.borrow().get(policy_index) {
            return result.clone();
        }

        let program = self
            .compiled
            .variables
            .get(policy_index)
            .ok_or(EvalError::NoOverload)?;
        let (result, cost) = program.evaluate(self, limit.saturating_sub(*spent));
        *spent = spent.saturating_add(cost);
        if let Some(slot) = self.cache.borrow_mut().get_mut(policy_index) {
            *slot = Some(result.clone());
        }
        result
    }
}

impl<'a> CelVariables<'a> {
    /// Evaluates an expression.
    ///
    /// # Errors
    ///
    /// Fails if the evaluation fails, or costs more than the rest of `budget`.
    pub fn evaluate(
        &self,
        program: &Program,
        text: &str,
        budget: &mut CelBudget,
    ) -> Result<Cel<'a>, ExpressionError> {
        let (result, spent) = program.evaluate(self, PER_CALL_LIMIT);
        if spent > budget.remaining {
            budget.remaining = 0;
            return Err(ExpressionError::OutOfBudget);
        }
        budget.remaining -= spent;
        result.map_err(|error| ExpressionError::Failed {
            text: text.to_owned(),
            error,
        })
    }

    /// Returns whether all conditions are true.
    ///
    /// # Errors
    ///
    /// Fails if a condition cannot be evaluated, unless another condition is false.
    pub fn all_conditions_hold(
        &self,
        conditions: &[CompiledExpression],
    ) -> Result<bool, ConditionErrors> {
        let mut budget = CelBudget {
            remaining: CONDITIONS_BUDGET,
        };
        let mut errors = Vec::new();
        for condition in conditions {
            match self.evaluate(&condition.program, &condition.text, &mut budget) {
                Ok(Cel::Bool(true)) => {}
                Ok(_) => return Ok(false),
                Err(error) => errors.push(error),
            }
        }
        if errors.is_empty() {
            Ok(true)
        } else {
            Err(ConditionErrors(errors))
        }
    }
}

// === impl ConditionErrors ===

impl fmt::Display for ConditionErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [error] => error.fmt(f),
            errors => {
                let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
                write!(f, "[{}]", messages.join(", "))
            }
        }
    }
}

// === impl CelBudget ===

impl CelBudget {
    pub fn new() -> CelBudget {
        CelBudget {
            remaining: RUNTIME_COST_BUDGET,
        }
    }
}

// === impl UserAuthorizer ===

impl AccessChecker for UserAuthorizer<'_> {
    fn decide(
        &self,
        account: Option<(&str, &str)>,
        requested: &AccessAttributes,
    ) -> AccessDecision {
        let account = account.map(|(namespace, name)| User::service_account(namespace, name));
        let user = account.as_ref().unwrap_or(self.call.user);
        let attributes = AuthzAttributes {
            verb: &requested.verb,
            is_resource: requested.path.is_empty(),
            group: &requested.group,
            resource: &requested.resource,
            subresource: &requested.subresource,
            namespace: &requested.namespace,
            name: &requested.name,
            path: &requested.path,
            field_selector: &requested.field_selector,
        };
        match authz::authorize(&self.call.state, user, &attributes) {
            authz::AuthzDecision::Allow(reason) => AccessDecision {
                allowed: true,
                reason,
            },
            authz::AuthzDecision::NoOpinion(reason) => AccessDecision {
                allowed: false,
                reason,
            },
        }
    }
}
