//! Worst-case cost of expressions.
//!
//! Kubernetes rejects a CRD whose rules could exceed the cost limit. Operations cost the same as in
//! Kubernetes (`checker/cost.go` in cel-go, `pkg/cel/library/cost.go` in `k8s.io/apiserver`). The
//! limits of the schema are kept through every operation, also where Kubernetes loses them, so an
//! estimate can be lower than Kubernetes' estimate.

use self::sizes::{SizeEstimate, SizeRange, Step, UNKNOWN};
use super::Environment;
use super::ast::{Access, ComprehensionKind};
use super::checked_ast::{CheckedComprehension, CheckedExpr, CheckedExprKind};
use super::functions::{Cost, Overload};
use super::interpreter::{
    LIST, MAP, STRUCT, comprehension_cost, iteration_cost, new_list_cost, sort_cost, traversal_cost,
};
use super::type_checker::variable_type;
use super::types::CelType;
use super::value::CelValue;

mod sizes;

/// Returns the worst-case cost of an expression.
pub(super) fn max_cost(environment: &Environment, expr: &CheckedExpr) -> u64 {
    let mut estimator = Estimator {
        environment,
        locals: Vec::new(),
    };
    estimator.estimate(expr).0
}

struct Estimator<'e> {
    environment: &'e Environment,
    locals: Vec<SizeEstimate>,
}

// === impl Estimator ===

impl Estimator<'_> {
    fn estimate(&mut self, expr: &CheckedExpr) -> (u64, SizeEstimate) {
        let (cost, mut estimate) = match &expr.kind {
            CheckedExprKind::Literal(value) => {
                (0, SizeEstimate::sized(SizeRange::of(value.size())))
            }
            CheckedExprKind::Global(at) => (
                1,
                variable_type(self.environment, *at)
                    .map(SizeEstimate::of)
                    .unwrap_or_default(),
            ),
            CheckedExprKind::Local(at) => (1, self.locals[*at].clone()),
            CheckedExprKind::Select {
                operand,
                key,
                access,
            } => self.select(operand, &key.value(), *access),
            CheckedExprKind::Call {
                overloads,
                arguments,
            } => self.call(overloads, arguments),
            CheckedExprKind::List(items) => self.list(items),
            CheckedExprKind::Map(entries) => self.map(entries),
            CheckedExprKind::Struct { fields, .. } => {
                let parts: Vec<u64> = fields
                    .iter()
                    .map(|(_, _, field)| self.estimate(field).0)
                    .collect();
                (sum(STRUCT, parts), SizeEstimate::default())
            }
            CheckedExprKind::Logic { terms, .. } => {
                let parts: Vec<u64> = terms.iter().map(|term| self.estimate(term).0).collect();
                (sum(0, parts), SizeEstimate::sized(SizeRange::of(1)))
            }
            CheckedExprKind::Conditional(operands) => self.choice(operands),
            CheckedExprKind::Comprehension(comprehension) => self.comprehension(comprehension),
            CheckedExprKind::OptionalMap { operand, body, .. } => {
                let (before, estimate) = self.estimate(operand);
                self.locals.push(estimate.computed());
                let (after, estimate) = self.estimate(body);
                self.locals.pop();
                (sum(before, [after, 3]), estimate.computed())
            }
        };
        if estimate.size.is_none()
            && (expr.result.is_scalar()
                || matches!(expr.result, CelType::Type | CelType::Opaque(_)))
        {
            estimate.size = Some(SizeRange::of(1));
        }
        (cost, estimate)
    }

    fn select(
        &mut self,
        operand: &CheckedExpr,
        name: &CelValue<'_>,
        access: Access,
    ) -> (u64, SizeEstimate) {
        let (cost, estimate) = self.estimate(operand);
        let CelValue::String(name) = name else {
            return (cost, SizeEstimate::default());
        };
        let own = match (access, &operand.result) {
            (Access::Presence, _) => return (cost, SizeEstimate::default()),
            (_, CelType::Map(..) | CelType::Object(_)) => 1,
            // Kubernetes counts nothing if the type is unknown.
            _ => 0,
        };
        let field = self.part(&estimate, Step::Field(name));
        (
            cost.saturating_add(own),
            if access == Access::Optional {
                field.computed()
            } else {
                field
            },
        )
    }

    fn part(&self, estimate: &SizeEstimate, step: Step<'_>) -> SizeEstimate {
        estimate.part(step, variable_type(self.environment, 0))
    }

    fn list(&mut self, items: &[(bool, CheckedExpr)]) -> (u64, SizeEstimate) {
        let (cost, item) = self.any_of(items.iter().map(|(_, item)| item));
        (
            sum(LIST, [cost]),
            SizeEstimate::list(SizeRange::of(items.len() as u64), item),
        )
    }

    fn map(&mut self, entries: &[(bool, CheckedExpr, CheckedExpr)]) -> (u64, SizeEstimate) {
        let (of_keys, key) = self.any_of(entries.iter().map(|(_, key, _)| key));
        let (of_values, value) = self.any_of(entries.iter().map(|(_, _, value)| value));
        let size = SizeRange::of(entries.len() as u64);
        (
            sum(MAP, [of_keys, of_values]),
            SizeEstimate::map(size, key.size(), value),
        )
    }

    /// Returns the cost of all expressions, and an estimate that holds for each of them.
    fn any_of<'x>(&mut self, exprs: impl Iterator<Item = &'x CheckedExpr>) -> (u64, SizeEstimate) {
        exprs.fold((0, SizeEstimate::absent()), |(cost, any), expr| {
            let (own, estimate) = self.estimate(expr);
            (sum(cost, [own]), any.or(&estimate))
        })
    }

    fn choice(&mut self, operands: &[CheckedExpr; 3]) -> (u64, SizeEstimate) {
        let (condition, _) = self.estimate(&operands[0]);
        let (yes, a) = self.estimate(&operands[1]);
        let (no, b) = self.estimate(&operands[2]);
        (condition.saturating_add(yes.max(no)), a.or(&b))
    }

    fn comprehension(&mut self, comprehension: &CheckedComprehension) -> (u64, SizeEstimate) {
        let (range, of_range) = self.estimate(&comprehension.range);
        let key = self.part(&of_range, Step::Key);
        let item = self.part(&of_range, Step::Item);
        let single = if matches!(comprehension.range.result, CelType::Map(..)) {
            &key
        } else {
            &item
        }
        .clone();
        let outer = self.locals.len();
        if comprehension.two_variables {
            self.locals.extend([key, item])
        } else {
            self.locals.push(single.clone())
        }
        let filter = comprehension
            .filter
            .as_ref()
            .map_or(0, |filter| self.estimate(filter).0);
        let (body, of_body) = self.estimate(&comprehension.body);
        self.locals.truncate(outer);
        let count = of_range.size();
        let each = sum(iteration_cost(comprehension.kind), [filter, body]);
        let mut cost = sum(
            comprehension_cost(comprehension.kind),
            [range, count.max.saturating_mul(each)],
        );
        let estimate = match comprehension.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                SizeEstimate::sized(SizeRange::of(1))
            }
            ComprehensionKind::Map => SizeEstimate::list(count, of_body),
            ComprehensionKind::Filter => SizeEstimate::list(count, single),
            ComprehensionKind::SortBy => {
                cost = sum(cost, [sort_cost(count.max)]);
                of_range.computed()
            }
            ComprehensionKind::TransformMap => {
                SizeEstimate::map(count, of_range.key_size(), of_body)
            }
            ComprehensionKind::TransformMapEntry => of_body.with_size(count),
        };
        (cost, estimate)
    }

    fn call(
        &mut self,
        overloads: &[&'static Overload],
        arguments: &[CheckedExpr],
    ) -> (u64, SizeEstimate) {
        let (costs, estimates): (Vec<u64>, Vec<SizeEstimate>) = arguments
            .iter()
            .map(|argument| self.estimate(argument))
            .unzip();
        let own = overloads
            .iter()
            .map(|overload| call_cost(overload, arguments, &estimates))
            .max()
            .unwrap_or(0);
        let results = overloads.iter().map(|overload| match overload.name {
            "_[_]" => self.part(&estimates[0], Step::Item),
            _ => result_size(overload, arguments, &estimates).computed(),
        });
        // With `dyn` arguments, several overloads are possible. The largest known result counts.
        let estimate = results.max_by_key(|result| result.size.map(|size| size.max));
        (sum(own, costs), estimate.unwrap_or_default())
    }
}

fn sum(first: u64, rest: impl IntoIterator<Item = u64>) -> u64 {
    rest.into_iter().fold(first, u64::saturating_add)
}

/// Returns the value of an argument that is a non-negative integer literal.
fn literal(arguments: &[CheckedExpr], at: usize) -> Option<u64> {
    match arguments.get(at)?.kind {
        CheckedExprKind::Literal(CelValue::Int(number)) => u64::try_from(number).ok(),
        _ => None,
    }
}

/// Returns the worst-case cost of a call without its arguments.
fn call_cost(overload: &Overload, arguments: &[CheckedExpr], estimates: &[SizeEstimate]) -> u64 {
    let size = |at: usize| estimates.get(at).map_or(UNKNOWN, SizeEstimate::size).max;
    // Saturates: with an unlimited size the cost is unlimited.
    let product = |a: u64, b: u64| a.saturating_mul(b);
    match overload.cost {
        Cost::Fixed(cost) => cost,
        Cost::Traverse { argument, times } => traversal_cost(size(argument) as f64 * times),
        Cost::Result { .. } => traversal_cost(joined_size(estimates).max as f64),
        Cost::Concat => traversal_cost(size(0).saturating_add(size(1)) as f64),
        Cost::Compare => traversal_cost(size(0).min(size(1)) as f64),
        Cost::Items { argument } => size(argument),
        Cost::ItemsAndStrings => match &arguments[0].result {
            CelType::List(item) if matches!(**item, CelType::String | CelType::Bytes) => product(
                size(0),
                sum(1, [traversal_cost(estimates[0].item().size().max as f64)]),
            ),
            CelType::List(_) => size(0),
            _ => traversal_cost(size(0) as f64),
        },
        Cost::NewList => new_list_cost(result_size(overload, arguments, estimates).size().max),
        Cost::Sort => sort_cost(size(0)),
        Cost::Search => product(
            traversal_cost(size(0) as f64),
            traversal_cost(size(1) as f64),
        ),
        Cost::Regex => product(
            traversal_cost(size(0) as f64 + 1.0),
            (size(1) as f64 * 0.25).ceil() as u64,
        ),
        Cost::Pairs { times } => (product(size(0), size(1)) as f64 * times) as u64,
        Cost::Addresses { times, extra } => {
            let text = match overload.arguments[1] {
                CelType::String => traversal_cost(size(1) as f64),
                _ => 0,
            };
            sum(traversal_cost(16.0 * times), [extra, text])
        }
    }
}

/// Returns the estimated size of a call's result.
fn result_size(
    overload: &Overload,
    arguments: &[CheckedExpr],
    estimates: &[SizeEstimate],
) -> SizeEstimate {
    let size = |at: usize| estimates.get(at).map_or(UNKNOWN, SizeEstimate::size);
    match overload.name {
        "_[?_]" | "first" | "last" | "min" | "max" => estimates[0].item(),
        "dyn" | "optional.of" | "optional.ofNonZeroValue" | "value" => estimates[0].clone(),
        "sort" | "distinct" | "reverse" | "optional.unwrap" | "unwrapOpt" => estimates[0].clone(),
        "optional.none" => SizeEstimate::absent(),
        "or" | "orValue" => estimates[0].or(&estimates[1]),
        "_+_" if !overload.result.is_scalar() => estimates[0]
            .or(&estimates[1])
            .with_size(size(0).plus(size(1))),
        "slice" => {
            let start = literal(arguments, 1).unwrap_or(0);
            let end = literal(arguments, 2).unwrap_or(size(0).max);
            estimates[0]
                .clone()
                .with_size(SizeRange::up_to(end.saturating_sub(start)))
        }
        // Kubernetes counts only the elements of the outer list.
        "flatten" => SizeEstimate::list(size(0), estimates[0].item().item()),
        "lists.range" => SizeEstimate::sized(literal(arguments, 0).map_or(UNKNOWN, SizeRange::of)),
        "charAt" => SizeEstimate::sized(SizeRange::up_to(1)),
        "url"
        | "getScheme"
        | "getHost"
        | "getHostname"
        | "getPort"
        | "find"
        | "jsonpatch.escapeKey" => SizeEstimate::sized(SizeRange::up_to(size(0).max)),
        "lowerAscii" | "upperAscii" | "substring" | "trim" => SizeEstimate::sized(size(0)),
        "replace" => SizeEstimate::sized(replaced_size(size(0), size(1), size(2))),
        "split" | "findAll" => {
            let count = literal(arguments, 2).unwrap_or(u64::MAX).min(size(0).max);
            SizeEstimate::list(
                SizeRange::up_to(count),
                SizeEstimate::sized(SizeRange::up_to(size(0).max)),
            )
        }
        "join" => SizeEstimate::sized(joined_size(estimates)),
        "format" => SizeEstimate::sized(size(0).plus(size(1))),
        "strings.quote" => {
            SizeEstimate::sized(size(0).times(SizeRange::of(2)).plus(SizeRange::of(2)))
        }
        "bytes" => SizeEstimate::sized(SizeRange {
            min: size(0).min,
            max: size(0).max.saturating_mul(4),
        }),
        "string" if overload.arguments[0] == CelType::Bytes => SizeEstimate::sized(SizeRange {
            min: size(0).min / 4,
            max: size(0).max,
        }),
        "string" if overload.arguments[0] == CelType::String => SizeEstimate::sized(size(0)),
        _ => SizeEstimate::default(),
    }
}

fn joined_size(estimates: &[SizeEstimate]) -> SizeRange {
    let count = estimates[0].size();
    let separator = estimates
        .get(1)
        .map_or(SizeRange::of(0), SizeEstimate::size);
    let between = SizeRange {
        min: count.min.saturating_sub(1),
        max: count.max.saturating_sub(1),
    };
    count
        .times(estimates[0].item().size())
        .plus(separator.times(between))
}

fn replaced_size(content: SizeRange, from: SizeRange, to: SizeRange) -> SizeRange {
    let max = match from.min {
        // An empty search string matches before every character and at the end, so the replacement is inserted
        // length + 1 times.
        0 => content
            .max
            .saturating_add(1)
            .saturating_mul(to.max)
            .saturating_add(content.max),
        min if to.max <= min => content.max,
        min => content.max.div_ceil(min).saturating_mul(to.max),
    };
    SizeRange { min: 0, max }
}
