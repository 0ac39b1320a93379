//! The lists extension of CEL, version 3 (`ext/lists.go` in cel-go). `sortBy` is a macro of the parser.

use std::cmp::Ordering;

use super::super::value::{CelList, CelValue, EvalError, EvalResult};
use super::{Cost, FunctionDef, int, list};

/// Maximum number of elements that `lists.range` creates and `flatten` visits.
const MAX_ELEMENTS: i64 = 1_000_000;

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("list<T>.slice(int, int) list<T>", Cost::NewList, slice),
    ("list<list<T>>.flatten() list<T>", Cost::NewList, |a| {
        flatten(list(&a[0])?, 1)
    }),
    ("list<dyn>.flatten(int) list<dyn>", Cost::NewList, |a| {
        flatten(list(&a[0])?, int(&a[1])?)
    }),
    ("lists.range(int) list<int>", Cost::NewList, range),
    ("list<T>.reverse() list<T>", Cost::NewList, |a| {
        let items = list(&a[0])?;
        Ok(CelValue::list(
            (0..items.len())
                .rev()
                .filter_map(|at| items.get(at))
                .collect(),
        ))
    }),
    ("list<T>.distinct() list<T>", Cost::Sort, |a| {
        let mut distinct = Vec::new();
        for item in list(&a[0])?.iter() {
            if !distinct.iter().any(|known| item.equals(known)) {
                distinct.push(item);
            }
        }
        Ok(CelValue::list(distinct))
    }),
];

fn slice<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let items = list(&a[0])?;
    let start = int(&a[1])?;
    let end = int(&a[2])?;
    let why = match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start > end => {
            "start index must be less than or equal to end index".to_owned()
        }
        (Ok(_), Ok(end)) if end > items.len() => format!("list is length {}", items.len()),
        (Ok(start), Ok(end)) => {
            return Ok(CelValue::list(
                (start..end).filter_map(|at| items.get(at)).collect(),
            ));
        }
        _ => "negative indexes not supported".to_owned(),
    };
    EvalError::other(format!("cannot slice({start}, {end}), {why}"))
}

fn range<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let why = match int(&a[0])? {
        size @ 0..=MAX_ELEMENTS => {
            crate::work::charge(size as usize);
            return Ok(CelValue::list((0..size).map(CelValue::Int).collect()));
        }
        size if size < 0 => format!("size must be non-negative, got {size}"),
        size => format!("size {size} exceeds maximum allowed ({MAX_ELEMENTS})"),
    };
    EvalError::other(format!("lists.range: {why}"))
}

fn flatten<'a>(items: &CelList<'a>, depth: i64) -> EvalResult<'a> {
    if depth < 0 {
        return EvalError::other("level must be non-negative");
    }
    let mut flat = Vec::new();
    let mut open = vec![(items.clone(), 0)];
    // Nested lists can share their elements, so a cheap value can have very many of them.
    for _ in 0..MAX_ELEMENTS {
        crate::work::charge(crate::work::COMPARISON);
        let Some((items, next)) = open.last_mut() else {
            return Ok(CelValue::list(flat));
        };
        let item = items.get(*next);
        *next += 1;
        match item {
            Some(CelValue::List(inner)) if open.len() as i64 <= depth => open.push((inner, 0)),
            Some(item) => flat.push(item),
            None => drop(open.pop()),
        }
    }
    Err(EvalError::OverBudget)
}

pub(super) fn sort<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    sort_by_keys(
        list(&a[0])?
            .iter()
            .map(|item| (item.clone(), item))
            .collect(),
    )
}

/// Returns the list of the elements, given as (key, element), in the order of their keys.
pub(in super::super) fn sort_by_keys<'a>(
    mut entries: Vec<(CelValue<'a>, CelValue<'a>)>,
) -> EvalResult<'a> {
    if entries.iter().any(|(key, _)| key.compare(key).is_none()) {
        return EvalError::other("list elements must be comparable");
    }
    if entries
        .windows(2)
        .any(|pair| pair[0].0.kind() != pair[1].0.kind())
    {
        return EvalError::other("list elements must have the same type");
    }
    entries.sort_by(|a, b| a.0.compare(&b.0).unwrap_or(Ordering::Equal));
    Ok(CelValue::list(
        entries.into_iter().map(|(_, item)| item).collect(),
    ))
}
