//! Type checker: finds the type of every subexpression and resolves names and overloads.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Environment;
use super::ast::{self, Access, ComprehensionKind, Expr, ExprKind, Issue, LiteralItem};
use super::checked_ast::{CheckedComprehension, CheckedExpr, CheckedExprKind};
use super::functions::{self, conversions};
use super::types::{CelType, DeclType};
use super::value::{CelKey, CelString, CelValue};

/// Checked expression and the indexes of the variables that it uses.
pub(super) type CheckedProgram = (CheckedExpr, BTreeSet<usize>);

/// Checks an expression.
pub(super) fn check(environment: &Environment, expr: &Expr) -> Result<CheckedProgram, Vec<Issue>> {
    let mut checker = Checker {
        environment,
        locals: Vec::new(),
        substitutions: Vec::new(),
        errors: Vec::new(),
        used_variables: BTreeSet::new(),
        allows_mixed_literals: false,
    };
    let checked = checker.check(expr);
    if checker.errors.is_empty() {
        Ok((checked, checker.used_variables))
    } else {
        checker.errors.sort_by_key(|issue| issue.at);
        Err(checker.errors)
    }
}

struct Checker<'e> {
    environment: &'e Environment,
    locals: Vec<(Arc<str>, CelType)>,
    /// Types that inference has found for the type variables.
    substitutions: Vec<Option<CelType>>,
    errors: Vec<Issue>,
    used_variables: BTreeSet<usize>,
    /// Whether the elements of a literal may have different types: in the arguments of `format`.
    allows_mixed_literals: bool,
}

// === impl Checker ===

impl Checker<'_> {
    fn report(&mut self, at: usize, message: String) {
        self.errors.push(Issue { at, message });
    }

    fn check(&mut self, expr: &Expr) -> CheckedExpr {
        let at = expr.at;
        let (kind, result) = match &expr.kind {
            ExprKind::Literal(value) => (CheckedExprKind::Literal(value.clone()), value.kind()),
            ExprKind::Ident(name) => match self.variable(name) {
                Some(found) => found,
                None => {
                    self.report(
                        at,
                        format!("undeclared reference to '{name}' (in container '')"),
                    );
                    (CheckedExprKind::Literal(CelValue::Null), CelType::Dyn)
                }
            },
            ExprKind::Select {
                operand,
                name,
                access,
            } => self.select(expr, operand, name, *access),
            ExprKind::Call {
                name,
                target,
                arguments,
            } => self.call(at, name, target.as_deref(), arguments),
            ExprKind::List(items) => self.list(items),
            ExprKind::Map(entries) => self.map(entries),
            ExprKind::Struct { name, fields } => self.struct_literal(at, name, fields),
            ExprKind::Logic { is_or, terms } => self.logic(at, *is_or, terms),
            ExprKind::Conditional(operands) => self.choice(at, operands),
            ExprKind::Comprehension(comprehension) => self.comprehension(comprehension),
            ExprKind::OptionalMap {
                operand,
                variable,
                body,
                flat,
            } => self.optional_map(operand, variable, body, *flat),
        };
        let result = self.resolve(&result);
        CheckedExpr { kind, result }
    }

    /// Resolves a qualified name: a comprehension variable, a variable of the environment, or a type.
    fn variable(&mut self, name: &str) -> Option<(CheckedExprKind, CelType)> {
        if let Some(at) = self.locals.iter().rposition(|(known, _)| **known == *name) {
            return Some((CheckedExprKind::Local(at), self.locals[at].1.clone()));
        }
        if let Some(at) = self
            .environment
            .variables
            .iter()
            .position(|(known, _)| **known == *name)
        {
            self.used_variables.insert(at);
            return Some((
                CheckedExprKind::Global(at),
                self.environment.variables[at].1.kind.clone(),
            ));
        }
        CelType::named(name).map(|kind| {
            (
                CheckedExprKind::Literal(CelValue::Type(kind)),
                CelType::Type,
            )
        })
    }

    fn is_local(&self, name: &str) -> bool {
        let root = name.split('.').next().unwrap_or(name);
        self.locals.iter().any(|(known, _)| **known == *root)
    }

    fn select(
        &mut self,
        expr: &Expr,
        operand: &Expr,
        name: &Arc<str>,
        access: Access,
    ) -> (CheckedExprKind, CelType) {
        let qualified = expr
            .qualified()
            .filter(|qualified| !self.is_local(qualified));
        if let Some(found) = qualified.and_then(|qualified| self.variable(&qualified)) {
            return found;
        }
        let operand = self.check(operand);
        let member = match &operand.result {
            CelType::Optional(inner) => self.member(expr.at, inner, name).optional(),
            other => self.member(expr.at, other, name),
        };
        let result = match (access, &member) {
            (Access::Presence, _) => CelType::Bool,
            (Access::Optional, CelType::Optional(_)) | (Access::Value, _) => member,
            (Access::Optional, _) => member.optional(),
        };
        (
            CheckedExprKind::Select {
                operand: Box::new(operand),
                key: CelKey::String(name.clone()),
                access,
            },
            result,
        )
    }

    fn member(&mut self, at: usize, container: &CelType, name: &str) -> CelType {
        match container {
            CelType::Object(object) => match object.field(name) {
                Some(field) => return field.kind.clone(),
                None => self.report(at, format!("undefined field '{name}'")),
            },
            CelType::Map(_, value) => return (**value).clone(),
            CelType::Dyn | CelType::TypeVar(_) | CelType::Struct(_) => {}
            other => self.report(
                at,
                format!("type '{other}' does not support field selection"),
            ),
        }
        CelType::Dyn
    }

    fn call(
        &mut self,
        at: usize,
        name: &str,
        target: Option<&Expr>,
        arguments: &[Expr],
    ) -> (CheckedExprKind, CelType) {
        let qualified = target
            .and_then(Expr::qualified)
            .filter(|qualified| !self.is_local(qualified));
        let namespaced =
            qualified.map(|qualified| functions::overloads(&format!("{qualified}.{name}")));
        let (candidates, is_member_call) = match namespaced.filter(|found| !found.is_empty()) {
            Some(found) => (found, false),
            None => (functions::overloads(name), target.is_some()),
        };
        let target = if is_member_call { target } else { None };
        let outside = self.allows_mixed_literals;
        self.allows_mixed_literals |= name == "format";
        let mut checked_exprs: Vec<CheckedExpr> = target
            .into_iter()
            .chain(arguments)
            .map(|one| self.check(one))
            .collect();
        self.allows_mixed_literals = outside;
        if candidates.is_empty() {
            self.report(
                at,
                format!("undeclared reference to '{name}' (in container '')"),
            );
            return (CheckedExprKind::Literal(CelValue::Null), CelType::Dyn);
        }
        let kinds: Vec<CelType> = checked_exprs
            .iter()
            .map(|checked| self.resolve(&checked.result))
            .collect();
        let mut results: Vec<CelType> = Vec::new();
        let mut overloads = Vec::new();
        for overload in candidates
            .iter()
            .filter(|one| one.is_member == is_member_call && one.arguments.len() == kinds.len())
        {
            let before = self.substitutions.clone();
            let parameters = [(); 3].map(|()| self.new_type_var());
            let is_match = overload
                .arguments
                .iter()
                .zip(&kinds)
                .all(|(expected, found)| {
                    self.is_assignable(&instantiate(expected, &parameters), found)
                });
            if !is_match {
                self.substitutions = before;
                continue;
            }
            overloads.push(overload);
            let result = self.resolve(&instantiate(&overload.result, &parameters));
            if !results.contains(&result) {
                results.push(result);
            }
        }
        if overloads.is_empty() {
            let shown: Vec<String> = kinds.iter().map(ToString::to_string).collect();
            let applied = if is_member_call {
                format!("{}.({})", shown[0], shown[1..].join(", "))
            } else {
                format!("({})", shown.join(", "))
            };
            self.report(
                at,
                format!("found no matching overload for '{name}' applied to '{applied}'"),
            );
        }
        self.check_literals(
            name,
            target.into_iter().chain(arguments),
            &mut checked_exprs,
        );
        let result = if results.len() == 1 {
            results.remove(0)
        } else {
            CelType::Dyn
        };
        (
            CheckedExprKind::Call {
                overloads,
                arguments: checked_exprs,
            },
            result,
        )
    }

    /// Checks literal regular expressions, timestamps and durations at compile time.
    fn check_literals<'x>(
        &mut self,
        name: &str,
        exprs: impl Iterator<Item = &'x Expr>,
        checked_exprs: &mut [CheckedExpr],
    ) {
        for (at, expr) in exprs.enumerate() {
            let ExprKind::Literal(CelValue::String(text)) = &expr.kind else {
                continue;
            };
            let is_valid = match (name, at) {
                ("matches" | "find" | "findAll", 1) => {
                    let pattern = CelString::pattern(text);
                    let is_valid = pattern.is_some();
                    if let Some(pattern) = pattern {
                        checked_exprs[at].kind =
                            CheckedExprKind::Literal(CelValue::String(pattern));
                    }
                    is_valid
                }
                ("timestamp", 0) => conversions::timestamp(text).is_some(),
                ("duration", 0) => formats::units::parse_signed_duration(text).is_some(),
                _ => true,
            };
            if !is_valid {
                self.report(expr.at, format!("invalid {name} argument"));
            }
        }
    }

    /// Checks an element of a literal. Also returns its type; for an optional element, the type of the content.
    fn item(&mut self, item: &LiteralItem) -> (CheckedExpr, CelType) {
        let checked = self.check(&item.value);
        let kind = match &checked.result {
            CelType::Optional(inner) if item.optional => (**inner).clone(),
            CelType::Dyn if item.optional => CelType::Dyn,
            other => {
                let other = other.clone();
                if item.optional {
                    self.report(
                        item.value.at,
                        format!("expected type 'optional_type({other})' but found '{other}'"),
                    );
                }
                other
            }
        };
        (checked, kind)
    }

    /// Checks that an element has the type of the previous elements.
    fn unify_element(&mut self, at: usize, known: &mut Option<CelType>, found: CelType) {
        match known {
            None => *known = Some(found),
            Some(expected) => {
                let expected = expected.clone();
                let fits = self.is_assignable(&expected, &found);
                if !fits && self.allows_mixed_literals {
                    *known = Some(CelType::Dyn);
                } else if !fits {
                    let expected = self.resolve(&expected);
                    let found = self.resolve(&found);
                    self.report(
                        at,
                        format!("expected type '{expected}' but found '{found}'"),
                    );
                }
            }
        }
    }

    fn list(&mut self, items: &[LiteralItem]) -> (CheckedExprKind, CelType) {
        let mut checked_exprs = Vec::with_capacity(items.len());
        let mut kind = None;
        for item in items {
            let (checked, found) = self.item(item);
            self.unify_element(item.value.at, &mut kind, found);
            checked_exprs.push((item.optional, checked));
        }
        let kind = kind.unwrap_or_else(|| self.new_type_var());
        (CheckedExprKind::List(checked_exprs), kind.list())
    }

    fn map(&mut self, entries: &[(LiteralItem, Expr)]) -> (CheckedExprKind, CelType) {
        let mut checked_exprs = Vec::with_capacity(entries.len());
        let mut keys = None;
        let mut values = None;
        for (key, value) in entries {
            let of_key = self.check(&key.value);
            self.unify_element(key.value.at, &mut keys, of_key.result.clone());
            let item = LiteralItem {
                optional: key.optional,
                value: value.clone(),
            };
            let (of_value, found) = self.item(&item);
            self.unify_element(value.at, &mut values, found);
            checked_exprs.push((key.optional, of_key, of_value));
        }
        let keys = keys.unwrap_or_else(|| self.new_type_var());
        let values = values.unwrap_or_else(|| self.new_type_var());
        (
            CheckedExprKind::Map(checked_exprs),
            CelType::Map(Arc::new(keys), Arc::new(values)),
        )
    }

    fn struct_literal(
        &mut self,
        at: usize,
        name: &Arc<str>,
        fields: &[(Arc<str>, LiteralItem)],
    ) -> (CheckedExprKind, CelType) {
        let known = self.environment.structs.iter().any(|root| {
            name.strip_prefix(*root)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        });
        if !known {
            self.report(
                at,
                format!("undeclared reference to '{name}' (in container '')"),
            );
        }
        let mut checked_exprs = Vec::with_capacity(fields.len());
        for (field, item) in fields {
            let (checked, found) = self.item(item);
            self.check_nested(item.value.at, name, field, &found);
            checked_exprs.push((field.clone(), item.optional, checked));
        }
        (
            CheckedExprKind::Struct {
                name: name.clone(),
                fields: checked_exprs,
            },
            CelType::Struct(name.clone()),
        )
    }

    /// Checks the type of a struct field: the field `spec` of `Object` must be an `Object.spec{}`.
    fn check_nested(&mut self, at: usize, name: &str, field: &str, found: &CelType) {
        let nested = match found {
            CelType::List(operand) => match &**operand {
                CelType::Struct(nested) => nested,
                _ => return,
            },
            CelType::Struct(nested) => nested,
            _ => return,
        };
        let expected = format!("{name}.{field}");
        let is_patch = name == "JSONPatch" && field == "value";
        if !is_patch && **nested != *expected {
            let message = format!(
                "expected type of field '{field}' is '{expected}' but provided type is '{nested}'"
            );
            self.report(at, message);
        }
    }

    fn logic(&mut self, at: usize, is_or: bool, terms: &[Expr]) -> (CheckedExprKind, CelType) {
        let checked_exprs: Vec<CheckedExpr> = terms.iter().map(|term| self.check(term)).collect();
        let kinds: Vec<CelType> = checked_exprs
            .iter()
            .map(|checked| checked.result.clone())
            .collect();
        for (index, kind) in kinds.iter().enumerate() {
            if !self.is_assignable(&CelType::Bool, kind) {
                let sign = if is_or { "||" } else { "&&" };
                let pair = match index {
                    0 => format!("{kind}, {}", kinds[1]),
                    _ => format!("bool, {kind}"),
                };
                self.report(
                    at,
                    format!("found no matching overload for '_{sign}_' applied to '({pair})'"),
                );
                break;
            }
        }
        (
            CheckedExprKind::Logic {
                is_or,
                terms: checked_exprs,
            },
            CelType::Bool,
        )
    }

    fn choice(&mut self, at: usize, operands: &[Expr; 3]) -> (CheckedExprKind, CelType) {
        let checked_exprs = [
            self.check(&operands[0]),
            self.check(&operands[1]),
            self.check(&operands[2]),
        ];
        let kinds = [0, 1, 2].map(|index| self.resolve(&checked_exprs[index].result));
        let [condition, yes, no] = &kinds;
        let is_match = self.is_assignable(yes, no);
        let result = if is_match && *yes != CelType::Null {
            yes.clone()
        } else {
            no.clone()
        };
        if !is_match || !self.is_assignable(&CelType::Bool, condition) {
            let message = format!(
                "found no matching overload for '_?_:_' applied to '({condition}, {yes}, {no})'"
            );
            self.report(at, message);
        }
        // If one branch is `dyn`, the result is `dyn`.
        let result = if *yes == CelType::Dyn || *no == CelType::Dyn {
            CelType::Dyn
        } else {
            result
        };
        (
            CheckedExprKind::Conditional(Box::new(checked_exprs)),
            result,
        )
    }

    fn comprehension(&mut self, comprehension: &ast::Comprehension) -> (CheckedExprKind, CelType) {
        let range = self.check(&comprehension.range);
        let (key, item, single) = match &range.result {
            CelType::List(item) => (CelType::Int, (**item).clone(), (**item).clone()),
            CelType::Map(key, value) => ((**key).clone(), (**value).clone(), (**key).clone()),
            CelType::Dyn | CelType::TypeVar(_) => (CelType::Dyn, CelType::Dyn, CelType::Dyn),
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                self.report(comprehension.range.at, message);
                (CelType::Dyn, CelType::Dyn, CelType::Dyn)
            }
        };
        let outer = self.locals.len();
        match &comprehension.second {
            None => self
                .locals
                .push((comprehension.variable.clone(), single.clone())),
            Some(second) => {
                self.locals
                    .push((comprehension.variable.clone(), key.clone()));
                self.locals.push((second.clone(), item));
            }
        }
        let filter = comprehension
            .filter
            .as_ref()
            .map(|filter| self.condition(filter));
        let is_condition = matches!(
            comprehension.kind,
            ComprehensionKind::All
                | ComprehensionKind::Exists
                | ComprehensionKind::ExistsOne
                | ComprehensionKind::Filter
        );
        let body = if is_condition {
            self.condition(&comprehension.body)
        } else {
            self.check(&comprehension.body)
        };
        self.locals.truncate(outer);
        let result = match comprehension.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                CelType::Bool
            }
            ComprehensionKind::Map => body.result.clone().list(),
            ComprehensionKind::Filter | ComprehensionKind::SortBy => single.list(),
            ComprehensionKind::TransformMap => {
                CelType::Map(Arc::new(key), Arc::new(body.result.clone()))
            }
            ComprehensionKind::TransformMapEntry => body.result.clone(),
        };
        let two_variables = comprehension.second.is_some();
        (
            CheckedExprKind::Comprehension(Box::new(CheckedComprehension {
                kind: comprehension.kind,
                range,
                two_variables,
                filter,
                body,
            })),
            result,
        )
    }

    fn condition(&mut self, expr: &Expr) -> CheckedExpr {
        let checked = self.check(expr);
        if !self.is_assignable(&CelType::Bool, &checked.result) {
            self.report(
                expr.at,
                format!("expected type 'bool' but found '{}'", checked.result),
            );
        }
        checked
    }

    fn optional_map(
        &mut self,
        operand: &Expr,
        variable: &Arc<str>,
        body: &Expr,
        flat: bool,
    ) -> (CheckedExprKind, CelType) {
        let at = operand.at;
        let operand = self.check(operand);
        let inner = match &operand.result {
            CelType::Optional(inner) => (**inner).clone(),
            CelType::Dyn | CelType::TypeVar(_) => CelType::Dyn,
            other => {
                self.report(
                    at,
                    format!("found no matching overload for 'hasValue' applied to '{other}.()'"),
                );
                CelType::Dyn
            }
        };
        self.locals.push((variable.clone(), inner));
        let body = self.check(body);
        self.locals.pop();
        let result = if flat {
            body.result.clone()
        } else {
            body.result.clone().optional()
        };
        (
            CheckedExprKind::OptionalMap {
                operand: Box::new(operand),
                body: Box::new(body),
                flat,
            },
            result,
        )
    }

    // Type inference.

    fn new_type_var(&mut self) -> CelType {
        self.substitutions.push(None);
        CelType::TypeVar(self.substitutions.len() - 1)
    }

    /// Replaces type variables by the types that inference has found for them.
    fn resolve(&self, kind: &CelType) -> CelType {
        match kind {
            CelType::TypeVar(at) => match &self.substitutions[*at] {
                Some(found) => self.resolve(found),
                None => kind.clone(),
            },
            CelType::List(inner) => self.resolve(inner).list(),
            CelType::Optional(inner) => self.resolve(inner).optional(),
            CelType::Map(key, value) => {
                CelType::Map(Arc::new(self.resolve(key)), Arc::new(self.resolve(value)))
            }
            other => other.clone(),
        }
    }

    /// Whether a value of type `found` can be used where `expected` is required. Binds type variables.
    fn is_assignable(&mut self, expected: &CelType, found: &CelType) -> bool {
        let expected = self.resolve(expected);
        let found = self.resolve(found);
        match (&expected, &found) {
            (CelType::TypeVar(a), CelType::TypeVar(b)) if a == b => true,
            (CelType::TypeVar(at), other) | (other, CelType::TypeVar(at)) => {
                if contains_type_var(other, *at) {
                    return false;
                }
                self.substitutions[*at] = Some(other.clone());
                true
            }
            (CelType::Dyn, _) | (_, CelType::Dyn) => true,
            (CelType::Null, other) | (other, CelType::Null) => matches!(
                other,
                CelType::Null
                    | CelType::Object(_)
                    | CelType::Struct(_)
                    | CelType::Opaque(_)
                    | CelType::Optional(_)
                    | CelType::Timestamp
                    | CelType::Duration
            ),
            (CelType::List(a), CelType::List(b)) | (CelType::Optional(a), CelType::Optional(b)) => {
                self.is_assignable(a, b)
            }
            (CelType::Map(key, value), CelType::Map(other_key, other_value)) => {
                self.is_assignable(key, other_key) && self.is_assignable(value, other_value)
            }
            (a, b) => a == b,
        }
    }
}

/// Replaces the type parameters of a signature.
fn instantiate(kind: &CelType, parameters: &[CelType; 3]) -> CelType {
    match kind {
        CelType::Parameter(at) => parameters[usize::from(*at)].clone(),
        CelType::List(inner) => instantiate(inner, parameters).list(),
        CelType::Optional(inner) => instantiate(inner, parameters).optional(),
        CelType::Map(key, value) => CelType::Map(
            Arc::new(instantiate(key, parameters)),
            Arc::new(instantiate(value, parameters)),
        ),
        other => other.clone(),
    }
}

fn contains_type_var(kind: &CelType, type_var: usize) -> bool {
    match kind {
        CelType::TypeVar(at) => *at == type_var,
        CelType::List(inner) | CelType::Optional(inner) => contains_type_var(inner, type_var),
        CelType::Map(key, value) => {
            contains_type_var(key, type_var) || contains_type_var(value, type_var)
        }
        _ => false,
    }
}

/// Returns the declared type of a variable.
pub(super) fn variable_type(environment: &Environment, at: usize) -> Option<&Arc<DeclType>> {
    environment
        .variables
        .get(at)
        .map(|(_, decl_type)| decl_type)
}
