//! List functions of Kubernetes, and the `sets` library.

use std::cmp::Ordering;

use super::super::types::CelType;
use super::super::value::{CelList, CelValue, EvalError, EvalResult};
use super::{Cost, FunctionDef, FunctionImpl, Overload, list};

const ITEMS_AND_STRINGS: Cost = Cost::ItemsAndStrings;

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("list<T>.indexOf(T) int", ITEMS_AND_STRINGS, |a| {
        let at = list(&a[0])?.iter().position(|item| item.equals(&a[1]));
        Ok(CelValue::Int(at.map_or(-1, |at| at as i64)))
    }),
    ("list<T>.lastIndexOf(T) int", ITEMS_AND_STRINGS, |a| {
        let items: Vec<CelValue<'_>> = list(&a[0])?.iter().collect();
        let at = items.iter().rposition(|item| item.equals(&a[1]));
        Ok(CelValue::Int(at.map_or(-1, |at| at as i64)))
    }),
    ("dyn.includes(dyn) bool", ITEMS_AND_STRINGS, |a| {
        match &a[0] {
            CelValue::List(items) => {
                Ok(CelValue::Bool(items.iter().any(|item| item.equals(&a[1]))))
            }
            single => Ok(CelValue::Bool(single.equals(&a[1]))),
        }
    }),
    (
        "sets.contains(list<T>, list<T>) bool",
        Cost::Pairs { times: 1.0 },
        |a| Ok(CelValue::Bool(contains(list(&a[0])?, list(&a[1])?))),
    ),
    (
        "sets.equivalent(list<T>, list<T>) bool",
        Cost::Pairs { times: 2.0 },
        |a| {
            let left = list(&a[0])?;
            let right = list(&a[1])?;
            Ok(CelValue::Bool(
                contains(left, right) && contains(right, left),
            ))
        },
    ),
    (
        "sets.intersects(list<T>, list<T>) bool",
        Cost::Pairs { times: 1.0 },
        |a| {
            let left = list(&a[0])?;
            let right = list(&a[1])?;
            Ok(CelValue::Bool(
                left.iter()
                    .any(|one| right.iter().any(|other| one.equals(&other))),
            ))
        },
    ),
];

/// Returns the overloads that are limited to lists of certain types.
pub(super) fn typed_overloads() -> Vec<Overload> {
    let comparable = [
        CelType::Int,
        CelType::Uint,
        CelType::Double,
        CelType::Bool,
        CelType::Duration,
        CelType::Timestamp,
        CelType::String,
        CelType::Bytes,
    ];
    let mut overloads = Vec::new();
    let mut add = |name: &'static str, kind: &CelType, result: CelType, run: FunctionImpl| {
        let cost = if name == "sort" {
            Cost::Sort
        } else {
            ITEMS_AND_STRINGS
        };
        let arguments = vec![kind.clone().list()];
        overloads.push(Overload {
            name,
            is_member: true,
            arguments,
            result,
            cost,
            run,
        });
    };
    for kind in comparable {
        add("isSorted", &kind, CelType::Bool, is_sorted);
        add(
            "sort",
            &kind,
            kind.clone().list(),
            super::list_extension::sort,
        );
        add("min", &kind, kind.clone(), |a| {
            extreme(a, "min", Ordering::Less)
        });
        add("max", &kind, kind.clone(), |a| {
            extreme(a, "max", Ordering::Greater)
        });
    }
    let zeros: [(CelType, FunctionImpl); 4] = [
        (CelType::Int, |a| sum(a, CelValue::Int(0))),
        (CelType::Uint, |a| sum(a, CelValue::Uint(0))),
        (CelType::Double, |a| sum(a, CelValue::Double(0.0))),
        (CelType::Duration, |a| {
            sum(a, CelValue::Duration(jiff::SignedDuration::ZERO))
        }),
    ];
    for (kind, run) in zeros {
        add("sum", &kind, kind.clone(), run);
    }
    overloads
}

fn contains(a: &CelList<'_>, b: &CelList<'_>) -> bool {
    b.iter()
        .all(|searched| a.iter().any(|item| item.equals(&searched)))
}

fn is_sorted<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let items: Vec<CelValue<'_>> = list(&a[0])?.iter().collect();
    for pair in items.windows(2) {
        if pair[0]
            .compare(&pair[1])
            .ok_or(EvalError::NoOverload)?
            .is_gt()
        {
            return Ok(CelValue::Bool(false));
        }
    }
    Ok(CelValue::Bool(true))
}

fn extreme<'a>(a: &[CelValue<'a>], name: &str, wanted: Ordering) -> EvalResult<'a> {
    let mut items = list(&a[0])?.iter();
    let Some(mut best) = items.next() else {
        return EvalError::other(format!("{name} called on empty list"));
    };
    for item in items {
        if item.compare(&best).ok_or(EvalError::NoOverload)? == wanted {
            best = item;
        }
    }
    Ok(best)
}

fn sum<'a>(a: &[CelValue<'a>], zero: CelValue<'a>) -> EvalResult<'a> {
    let plus = super::overloads("_+_")
        .first()
        .ok_or(EvalError::NoOverload)?
        .run;
    let mut items = list(&a[0])?.iter();
    // The element type of an empty literal is unknown, so the first element determines the type.
    let first = items.next();
    items.try_fold(first.unwrap_or(zero), |sum, item| plus(&[sum, item]))
}
