//! Evaluates type-checked expressions and counts their cost.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ast::{Access, ComprehensionKind};
use super::checked_ast::{CheckedComprehension, CheckedExpr, CheckedExprKind};
use super::functions::{Cost, Overload, optional, sort_by_keys};
use super::types::CelType;
use super::value::{CelKey, CelMap, CelValue, EvalError, EvalResult};
use crate::work;

/// Provides the values of the variables during an evaluation.
pub trait Activation<'a> {
    /// Returns the value of a variable, given its index in the environment. Adds the cost of computing it to `cost`,
    /// which must not exceed `limit`.
    fn get(&self, index: usize, cost: &mut u64, limit: u64) -> EvalResult<'a>;
}

impl<'a> Activation<'a> for [CelValue<'a>] {
    fn get(&self, index: usize, _: &mut u64, _: u64) -> EvalResult<'a> {
        <[CelValue<'a>]>::get(self, index)
            .cloned()
            .ok_or(EvalError::NoOverload)
    }
}

impl<'a, B: Activation<'a> + ?Sized> Activation<'a> for &B {
    fn get(&self, index: usize, cost: &mut u64, limit: u64) -> EvalResult<'a> {
        (**self).get(index, cost, limit)
    }
}

/// Cost of creating a list, a map or an object.
pub(super) const LIST: u64 = 10;
pub(super) const MAP: u64 = 30;
pub(super) const STRUCT: u64 = 40;

/// Cost of a comprehension per element, without its body.
pub(super) const fn iteration_cost(kind: ComprehensionKind) -> u64 {
    match kind {
        ComprehensionKind::All => 3,
        ComprehensionKind::Exists => 4,
        ComprehensionKind::ExistsOne => 2,
        ComprehensionKind::Map | ComprehensionKind::SortBy => LIST + 2,
        ComprehensionKind::Filter => LIST + 3,
        ComprehensionKind::TransformMap => 3,
        ComprehensionKind::TransformMapEntry => 2,
    }
}

/// Cost of a comprehension without its iterations.
pub(super) const fn comprehension_cost(kind: ComprehensionKind) -> u64 {
    match kind {
        ComprehensionKind::All | ComprehensionKind::Exists => 1,
        ComprehensionKind::ExistsOne => 2,
        ComprehensionKind::Map | ComprehensionKind::Filter | ComprehensionKind::SortBy => LIST + 1,
        ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => MAP + 1,
    }
}

/// Work of one unit of cost, as [`work::charge`] measures it.
const WORK_PER_COST: usize = 8;

/// Cost of traversing a string.
pub(super) fn traversal_cost(count: f64) -> u64 {
    (count * 0.1).ceil() as u64
}

/// Cost of a call that creates a list with `count` elements.
pub(super) fn new_list_cost(count: u64) -> u64 {
    count.saturating_add(LIST + 1)
}

/// Cost of sorting `count` elements, or of removing their duplicates.
pub(super) fn sort_cost(count: u64) -> u64 {
    new_list_cost(count.saturating_mul(count).saturating_mul(2))
}

pub(super) struct Evaluator<'e, 'a> {
    pub globals: &'e dyn Activation<'a>,
    pub locals: Vec<CelValue<'a>>,
    pub cost: u64,
    pub limit: u64,
}

// === impl Evaluator ===

impl<'a> Evaluator<'_, 'a> {
    fn add_cost(&mut self, cost: u64) -> Result<(), EvalError> {
        self.cost = self.cost.saturating_add(cost);
        work::charge(
            usize::try_from(cost)
                .unwrap_or(usize::MAX)
                .saturating_mul(WORK_PER_COST),
        );
        if self.cost > self.limit {
            Err(EvalError::OverBudget)
        } else {
            Ok(())
        }
    }

    pub fn value(&mut self, expr: &CheckedExpr) -> EvalResult<'a> {
        match &expr.kind {
            CheckedExprKind::Literal(value) => Ok(value.clone()),
            CheckedExprKind::Global(at) => {
                self.add_cost(1)?;
                self.globals.get(*at, &mut self.cost, self.limit)
            }
            CheckedExprKind::Local(at) => {
                self.add_cost(1)?;
                Ok(self.locals[*at].clone())
            }
            CheckedExprKind::Select {
                operand,
                key,
                access,
            } => self.select(operand, key, *access),
            CheckedExprKind::Call {
                overloads,
                arguments,
            } => self.call(overloads, arguments),
            CheckedExprKind::List(items) => self.list(items),
            CheckedExprKind::Map(entries) => self.map(entries),
            CheckedExprKind::Struct { name, fields } => self.struct_literal(name, fields),
            CheckedExprKind::Logic { is_or, terms } => {
                self.logic(*is_or, terms.iter(), |evaluator, term| {
                    evaluator.value(term)
                })
            }
            CheckedExprKind::Conditional(operands) => match self.value(&operands[0])? {
                CelValue::Bool(true) => self.value(&operands[1]),
                CelValue::Bool(false) => self.value(&operands[2]),
                _ => Err(EvalError::NoOverload),
            },
            CheckedExprKind::Comprehension(comprehension) => self.comprehension(comprehension),
            CheckedExprKind::OptionalMap {
                operand,
                body,
                flat,
            } => self.optional_map(operand, body, *flat),
        }
    }

    fn select(&mut self, operand: &CheckedExpr, key: &CelKey, access: Access) -> EvalResult<'a> {
        let operand = self.value(operand)?;
        // `has()` costs nothing.
        self.add_cost(u64::from(access != Access::Presence))?;
        let (operand, optional) = match &operand {
            CelValue::Optional(None) => {
                return Ok(match access {
                    Access::Presence => CelValue::Bool(false),
                    Access::Value | Access::Optional => CelValue::Optional(None),
                });
            }
            CelValue::Optional(Some(inner)) => (&**inner, true),
            other => (other, access == Access::Optional),
        };
        let CelValue::Map(map) = operand else {
            return Err(EvalError::NoOverload);
        };
        let found = map.get(key).ok_or_else(|| match key {
            CelKey::String(name) => EvalError::NoKey(name.to_string()),
            other => EvalError::NoKey(other.value().to_string()),
        });
        match access {
            Access::Presence => Ok(CelValue::Bool(found.is_ok())),
            _ if optional => optional::from_result(found),
            _ => found,
        }
    }

    fn call(&mut self, overloads: &[&'static Overload], exprs: &[CheckedExpr]) -> EvalResult<'a> {
        let mut arguments = Vec::with_capacity(exprs.len());
        for expr in exprs {
            // `or` and `orValue` evaluate the alternative only if they need it.
            match (
                overloads.first().map(|overload| overload.name),
                arguments.first(),
            ) {
                (Some("or"), Some(present @ CelValue::Optional(Some(_)))) => {
                    return Ok(CelValue::clone(present));
                }
                (Some("orValue"), Some(CelValue::Optional(Some(value)))) => {
                    return Ok(CelValue::clone(value));
                }
                _ => arguments.push(self.value(expr)?),
            }
        }
        let is_match = |overload: &&&Overload| {
            overload
                .arguments
                .iter()
                .zip(&arguments)
                .all(|(expected, found)| matches_overload(expected, found))
        };
        let overload = overloads
            .iter()
            .find(is_match)
            .ok_or(EvalError::NoOverload)?;
        self.add_cost(cost(overload.cost, &arguments))?;
        let result = (overload.run)(&arguments)?;
        match overload.cost {
            Cost::Result { times } => {
                self.add_cost(traversal_cost(result.size() as f64 * times))?
            }
            Cost::NewList => self.add_cost(new_list_cost(result.size()))?,
            _ => {}
        }
        Ok(result)
    }

    /// Evaluates an element of a literal; `None` for an optional element without a value.
    fn item(
        &mut self,
        optional: bool,
        expr: &CheckedExpr,
    ) -> Result<Option<CelValue<'a>>, EvalError> {
        let value = self.value(expr)?;
        match value {
            CelValue::Optional(inner) if optional => Ok(inner.map(|inner| (*inner).clone())),
            _ if optional => Err(EvalError::NoOverload),
            value => Ok(Some(value)),
        }
    }

    fn list(&mut self, items: &[(bool, CheckedExpr)]) -> EvalResult<'a> {
        let mut values = Vec::with_capacity(items.len());
        for (optional, expr) in items {
            values.extend(self.item(*optional, expr)?);
        }
        self.add_cost(LIST)?;
        Ok(CelValue::list(values))
    }

    fn map(&mut self, entries: &[(bool, CheckedExpr, CheckedExpr)]) -> EvalResult<'a> {
        let mut map = BTreeMap::new();
        for (optional, key, value) in entries {
            let key = self.value(key)?;
            let key = CelKey::from_value(&key)
                .ok_or_else(|| EvalError::Other("unsupported key type".into()))?;
            let Some(value) = self.item(*optional, value)? else {
                continue;
            };
            insert(&mut map, key, value)?;
        }
        self.add_cost(MAP)?;
        Ok(CelValue::map(map))
    }

    fn struct_literal(
        &mut self,
        name: &Arc<str>,
        fields: &[(Arc<str>, bool, CheckedExpr)],
    ) -> EvalResult<'a> {
        let mut map = BTreeMap::new();
        for (field, optional, expr) in fields {
            if let Some(value) = self.item(*optional, expr)? {
                map.insert(CelKey::String(field.clone()), value);
            }
        }
        self.add_cost(STRUCT)?;
        Ok(CelValue::Map(CelMap::Struct(name.clone(), Arc::new(map))))
    }

    /// Evaluates `||` or `&&`. An operand that determines the result hides the errors of the others.
    fn logic<T>(
        &mut self,
        is_or: bool,
        terms: impl Iterator<Item = T>,
        mut value: impl FnMut(&mut Self, T) -> EvalResult<'a>,
    ) -> EvalResult<'a> {
        let mut error = None;
        for term in terms {
            match value(self, term) {
                Ok(CelValue::Bool(flag)) if flag == is_or => return Ok(CelValue::Bool(is_or)),
                Ok(CelValue::Bool(_)) => {}
                Err(EvalError::OverBudget) => return Err(EvalError::OverBudget),
                Err(found) => error = error.or(Some(found)),
                Ok(_) => error = error.or(Some(EvalError::NoOverload)),
            }
        }
        error.map_or(Ok(CelValue::Bool(!is_or)), Err)
    }

    fn optional_map(
        &mut self,
        operand: &CheckedExpr,
        body: &CheckedExpr,
        flat: bool,
    ) -> EvalResult<'a> {
        let operand = self.value(operand)?;
        let inner = match operand {
            CelValue::Optional(None) => return Ok(CelValue::Optional(None)),
            CelValue::Optional(Some(inner)) => (*inner).clone(),
            _ => return Err(EvalError::NoOverload),
        };
        self.locals.push(inner);
        let value = self.value(body);
        self.locals.pop();
        if flat {
            value
        } else {
            value.map(CelValue::some)
        }
    }

    fn comprehension(&mut self, comprehension: &CheckedComprehension) -> EvalResult<'a> {
        let range = self.value(&comprehension.range)?;
        self.add_cost(comprehension_cost(comprehension.kind))?;
        // With two variables, the key and the element; otherwise only the element.
        let entries: Vec<(Option<CelValue<'a>>, CelValue<'a>)> = match &range {
            CelValue::List(list) if comprehension.two_variables => list
                .iter()
                .enumerate()
                .map(|(at, item)| (Some(CelValue::Int(at as i64)), item))
                .collect(),
            CelValue::List(list) => list.iter().map(|item| (None, item)).collect(),
            CelValue::Map(map) if comprehension.two_variables => map
                .keys()
                .iter()
                .filter_map(|key| Some((Some(key.value()), map.get(key)?)))
                .collect(),
            CelValue::Map(map) => map.keys().iter().map(|key| (None, key.value())).collect(),
            _ => return Err(EvalError::NoOverload),
        };

        let kind = comprehension.kind;
        if matches!(kind, ComprehensionKind::All | ComprehensionKind::Exists) {
            return self.logic(
                kind == ComprehensionKind::Exists,
                entries.into_iter(),
                |evaluator, entry| {
                    evaluator
                        .iteration(comprehension, entry.0, entry.1)?
                        .ok_or(EvalError::NoOverload)
                },
            );
        }
        if kind == ComprehensionKind::SortBy {
            self.add_cost(sort_cost(range.size()))?;
        }

        let mut values = Vec::new();
        let mut with_sort_keys = Vec::new();
        let mut map = BTreeMap::new();
        for (key, item) in entries {
            let Some(result) = self.iteration(comprehension, key.clone(), item.clone())? else {
                continue;
            };
            match (kind, result) {
                (
                    ComprehensionKind::ExistsOne | ComprehensionKind::Filter,
                    CelValue::Bool(is_match),
                ) => {
                    values.extend(is_match.then_some(item));
                }
                (ComprehensionKind::Map, value) => values.push(value),
                (ComprehensionKind::SortBy, sort_key) => with_sort_keys.push((sort_key, item)),
                (ComprehensionKind::TransformMap, value) => {
                    let key = key
                        .as_ref()
                        .and_then(CelKey::from_value)
                        .ok_or(EvalError::NoOverload)?;
                    insert(&mut map, key, value)?;
                }
                (ComprehensionKind::TransformMapEntry, CelValue::Map(entry)) => {
                    for key in entry.keys() {
                        let value = entry.get(&key).ok_or(EvalError::NoOverload)?;
                        insert(&mut map, key, value)?;
                    }
                }
                _ => return Err(EvalError::NoOverload),
            }
        }

        match kind {
            ComprehensionKind::ExistsOne => Ok(CelValue::Bool(values.len() == 1)),
            ComprehensionKind::SortBy => sort_by_keys(with_sort_keys),
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => {
                Ok(CelValue::map(map))
            }
            _ => Ok(CelValue::list(values)),
        }
    }

    /// Evaluates the body with the variables of one iteration. `None` if the filter rejects the element.
    fn iteration(
        &mut self,
        comprehension: &CheckedComprehension,
        key: Option<CelValue<'a>>,
        item: CelValue<'a>,
    ) -> Result<Option<CelValue<'a>>, EvalError> {
        self.add_cost(iteration_cost(comprehension.kind))?;
        let outer = self.locals.len();
        self.locals.extend(key);
        self.locals.push(item);

        let result = match comprehension
            .filter
            .as_ref()
            .map(|filter| self.value(filter))
        {
            None | Some(Ok(CelValue::Bool(true))) => self.value(&comprehension.body).map(Some),
            Some(Ok(CelValue::Bool(false))) => Ok(None),
            Some(Ok(_)) => Err(EvalError::NoOverload),
            Some(Err(error)) => Err(error),
        };
        self.locals.truncate(outer);
        result
    }
}

fn insert<'a>(
    map: &mut BTreeMap<CelKey, CelValue<'a>>,
    key: CelKey,
    value: CelValue<'a>,
) -> Result<(), EvalError> {
    let key_text = key.value().to_string();
    match map.insert(key, value) {
        None => Ok(()),
        Some(_) => Err(EvalError::Other(format!(
            "insert failed: key {key_text} already exists"
        ))),
    }
}

/// Whether a value matches a parameter type. The functions themselves check the elements of containers.
fn matches_overload(expected: &CelType, found: &CelValue<'_>) -> bool {
    match (expected, found) {
        (CelType::Dyn | CelType::Parameter(_), _) => true,
        (CelType::List(_), CelValue::List(_))
        | (CelType::Map(..), CelValue::Map(_))
        | (CelType::Optional(_), CelValue::Optional(_)) => true,
        (CelType::Opaque(name), CelValue::Opaque(opaque)) => *name == opaque.name(),
        (expected, found) => *expected == found.kind(),
    }
}

/// Returns the cost of a call, except for what depends on its result.
fn cost(cost: Cost, arguments: &[CelValue<'_>]) -> u64 {
    let size = |at: usize| arguments.get(at).map_or(1, CelValue::size);
    let both = || size(0).saturating_add(size(1)) as f64;
    match cost {
        Cost::Fixed(cost) => cost,
        Cost::Traverse { argument, times } => traversal_cost(size(argument) as f64 * times),
        Cost::Result { .. } | Cost::NewList => 0,
        Cost::Sort => sort_cost(size(0)),
        Cost::Concat => traversal_cost(both()),
        Cost::Compare => traversal_cost(size(0).min(size(1)) as f64),
        Cost::Items { argument } => size(argument),
        Cost::ItemsAndStrings => match &arguments[0] {
            CelValue::List(list) => list
                .iter()
                .map(|item| match item {
                    CelValue::String(_) | CelValue::Bytes(_) => {
                        1 + traversal_cost(item.size() as f64)
                    }
                    _ => 1,
                })
                .sum(),
            other => other.size(),
        },
        Cost::Search => traversal_cost(size(0) as f64) * traversal_cost(size(1) as f64),
        Cost::Regex => {
            traversal_cost(size(0) as f64 + 1.0) * ((size(1) as f64 * 0.25).ceil() as u64)
        }
        Cost::Pairs { times } => (size(0).saturating_mul(size(1)) as f64 * times) as u64,
        Cost::Addresses { times, extra } => {
            let text = match arguments.get(1) {
                Some(CelValue::String(text)) => traversal_cost(text.len() as f64),
                _ => 0,
            };
            traversal_cost(size(0) as f64 * times) + extra + text
        }
    }
}
