//! Table of the functions of CEL and of Kubernetes' CEL libraries, one overload per row.
//!
//! A row is a signature, the cost of a call, and the implementation. `string.trim() string` is a member function of
//! strings, `sets.contains(list<T>, list<T>) bool` a global function. For the list of functions and their costs see
//! <https://kubernetes.io/docs/reference/using-api/cel/>.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::types::{CelType, OPAQUE};
use super::value::{CelList, CelValue, EvalError, EvalResult};

mod authorizer;
pub(super) mod conversions;
mod format;
mod list_extension;
mod lists;
mod network;
pub(super) mod opaque;
mod operators;
pub(super) mod optional;
mod quantity;
pub(super) mod semver;
mod strings;
mod time;
mod url;

pub use authorizer::{AccessAttributes, AccessChecker, AccessDecision};
pub(super) use list_extension::sort_by_keys;
pub use opaque::OpaqueValue;

/// Implementation of an overload.
pub(super) type FunctionImpl = for<'a> fn(&[CelValue<'a>]) -> EvalResult<'a>;

/// Row of a function table: signature, cost, implementation.
type FunctionDef = (&'static str, Cost, FunctionImpl);

/// Cost of a call without its arguments. Traversing a string costs 0.1 per character or byte.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cost {
    /// Fixed cost.
    Fixed(u64),
    /// Traverses one argument `times` times.
    Traverse { argument: usize, times: f64 },
    /// Traverses the result `times` times.
    Result { times: f64 },
    /// Traverses the first two arguments.
    Concat,
    /// Traverses the shorter of the first two arguments.
    Compare,
    /// One per element of an argument.
    Items { argument: usize },
    /// One per list element, plus traversal of elements that are strings or bytes.
    ItemsAndStrings,
    /// Creates a list: one per element of the result.
    NewList,
    /// Compares each element of a list with each other one, and creates a list.
    Sort,
    /// Substring search.
    Search,
    /// Regular expression match.
    Regex,
    /// One per pair of elements of the two lists, multiplied by `times`.
    Pairs { times: f64 },
    /// Compares IP addresses `times` times and parses the second argument if it is a string.
    Addresses { times: f64, extra: u64 },
}

/// Cost of functions that take constant time.
const ONE: Cost = Cost::Fixed(1);
/// Cost of functions that traverse their first argument once.
const TRAVERSE: Cost = Cost::Traverse {
    argument: 0,
    times: 1.0,
};

/// One overload of a function.
#[derive(Debug)]
pub(super) struct Overload {
    pub name: &'static str,
    /// Whether it is called as `value.function()`.
    pub is_member: bool,
    pub arguments: Vec<CelType>,
    pub result: CelType,
    pub cost: Cost,
    pub run: FunctionImpl,
}

const TABLES: &[&[FunctionDef]] = &[
    operators::FUNCTIONS,
    conversions::FUNCTIONS,
    strings::FUNCTIONS,
    lists::FUNCTIONS,
    list_extension::FUNCTIONS,
    optional::FUNCTIONS,
    time::FUNCTIONS,
    url::FUNCTIONS,
    network::FUNCTIONS,
    quantity::FUNCTIONS,
    semver::FUNCTIONS,
    format::FUNCTIONS,
    authorizer::FUNCTIONS,
];

static OVERLOADS: LazyLock<BTreeMap<&'static str, Vec<Overload>>> = LazyLock::new(|| {
    let mut functions: BTreeMap<&'static str, Vec<Overload>> = BTreeMap::new();
    for (signature, cost, run) in TABLES.iter().copied().flatten() {
        // The test below finds rows that do not parse.
        if let Some(overload) = Overload::read(signature, *cost, *run) {
            functions.entry(overload.name).or_default().push(overload);
        }
    }
    for overload in operators::comparisons()
        .into_iter()
        .chain(lists::typed_overloads())
    {
        functions.entry(overload.name).or_default().push(overload);
    }
    functions
});

/// Returns the overloads of a function; empty if there is no such function.
pub(super) fn overloads(name: &str) -> &'static [Overload] {
    OVERLOADS.get(name).map_or(&[], Vec::as_slice)
}

// === impl Overload ===

impl Overload {
    fn read(signature: &'static str, cost: Cost, run: FunctionImpl) -> Option<Overload> {
        let open = signature.find('(')?;
        let (inner, result) = signature[open + 1..].rsplit_once(") ")?;
        let head = &signature[..open];
        let (mut arguments, name) = match split_receiver(head) {
            Some((receiver, name)) => (vec![receiver], name),
            None => (Vec::new(), head),
        };
        let is_member = !arguments.is_empty();
        for argument in split_list(inner) {
            arguments.push(parse_type(argument)?);
        }
        Some(Overload {
            name,
            is_member,
            arguments,
            result: parse_type(result)?,
            cost,
            run,
        })
    }
}

/// Splits `type.function` into both parts; `None` if the part before the last dot is not a type.
fn split_receiver(head: &'static str) -> Option<(CelType, &'static str)> {
    let (before, name) = head.rsplit_once('.')?;
    Some((parse_type(before)?, name))
}

/// Splits at commas outside of angle brackets.
fn split_list(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (at, ch) in text.char_indices() {
        match ch {
            '<' => depth += 1,
            '>' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[start..at].trim());
                start = at + 1;
            }
            _ => {}
        }
    }
    if !text.trim().is_empty() {
        parts.push(text[start..].trim());
    }
    parts
}

/// Parses a type of a signature.
fn parse_type(text: &str) -> Option<CelType> {
    if let Some((outer, inner)) = text.strip_suffix('>').and_then(|text| text.split_once('<')) {
        let mut inner = split_list(inner).into_iter().map(parse_type);
        let first = inner.next()??;
        return Some(match outer {
            "list" => first.list(),
            "optional" => first.optional(),
            "map" => CelType::Map(Arc::new(first), Arc::new(inner.next()??)),
            _ => return None,
        });
    }
    Some(match text {
        "T" => CelType::Parameter(0),
        "K" => CelType::Parameter(1),
        "V" => CelType::Parameter(2),
        "null" => CelType::Null,
        "timestamp" => CelType::Timestamp,
        "duration" => CelType::Duration,
        "dyn" | "bool" | "int" | "uint" | "double" | "string" | "bytes" | "type" => {
            CelType::named(text)?
        }
        _ => CelType::Opaque(OPAQUE.iter().find(|(word, _)| *word == text)?.1),
    })
}

// Argument conversions.

fn text<'v>(value: &'v CelValue<'_>) -> Result<&'v str, EvalError> {
    match value {
        CelValue::String(text) => Ok(text),
        _ => Err(EvalError::NoOverload),
    }
}

fn int(value: &CelValue<'_>) -> Result<i64, EvalError> {
    match value {
        CelValue::Int(number) => Ok(*number),
        _ => Err(EvalError::NoOverload),
    }
}

fn list<'v, 'a>(value: &'v CelValue<'a>) -> Result<&'v CelList<'a>, EvalError> {
    match value {
        CelValue::List(list) => Ok(list),
        _ => Err(EvalError::NoOverload),
    }
}

fn opaque<'v, 'a>(value: &'v CelValue<'a>) -> Result<&'v OpaqueValue<'a>, EvalError> {
    match value {
        CelValue::Opaque(opaque) => Ok(opaque),
        _ => Err(EvalError::NoOverload),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_signatures_parse() {
        for (signature, cost, run) in TABLES.iter().copied().flatten() {
            assert!(
                Overload::read(signature, *cost, *run).is_some(),
                "{signature}"
            );
        }
    }
}
