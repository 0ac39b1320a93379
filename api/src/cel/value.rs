//! CEL values. Values from the object are read in place instead of being copied.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use jiff::{SignedDuration, Timestamp};
use regex::Regex;
use serde_json::{Map as JsonMap, Value as Json};

use super::functions::opaque::OpaqueValue;
use super::types::CelType;
use crate::schema::structural::{StructuralSchema, compile_regex};

/// CEL value.
#[derive(Clone, Debug)]
pub enum CelValue<'a> {
    /// `null`.
    Null,
    /// `bool`.
    Bool(bool),
    /// `int`.
    Int(i64),
    /// `uint`.
    Uint(u64),
    /// `double`.
    Double(f64),
    /// `string`.
    String(CelString<'a>),
    /// `bytes`.
    Bytes(Arc<[u8]>),
    /// Timestamp.
    Timestamp(Timestamp),
    /// Duration.
    Duration(SignedDuration),
    /// List.
    List(CelList<'a>),
    /// Map or object.
    Map(CelMap<'a>),
    /// Optional value.
    Optional(Option<Arc<CelValue<'a>>>),
    /// Type, such as the result of `type(x)`.
    Type(CelType),
    /// Value of a Kubernetes library type.
    Opaque(OpaqueValue<'a>),
}

/// String: borrowed from the object, or created by an expression.
#[derive(Clone)]
pub enum CelString<'a> {
    /// Borrowed from the object.
    Borrowed(&'a str),
    /// Created by an expression.
    Shared(Arc<str>),
    /// Regular expression literal of the program.
    Pattern(Arc<RegexLiteral>),
}

/// Regular expression literal, compiled on first use.
pub struct RegexLiteral {
    text: Box<str>,
    compiled: OnceLock<Option<Regex>>,
}

/// Schema of a value, if there is one.
pub(crate) type SchemaRef<'a> = Option<&'a StructuralSchema>;

/// List.
#[derive(Clone, Debug)]
pub enum CelList<'a> {
    /// Created by an expression, with the schema of the list that it was derived from.
    Owned(Arc<Vec<CelValue<'a>>>, ContainerSchema<'a>),
    /// Borrowed from the object.
    Json(&'a [Json], ContainerSchema<'a>),
}

/// Map.
#[derive(Clone, Debug)]
pub enum CelMap<'a> {
    /// Created by an expression.
    Owned(Arc<BTreeMap<CelKey, CelValue<'a>>>),
    /// Borrowed from the object.
    Json(&'a JsonMap<String, Json>, ContainerSchema<'a>),
    /// Map of maps, in which a missing key has an empty map as its value.
    OfMaps(Arc<BTreeMap<CelKey, CelValue<'a>>>),
    /// Value of a named type, created by an expression.
    Struct(Arc<str>, Arc<BTreeMap<CelKey, CelValue<'a>>>),
}

/// Schema of a list or map.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContainerSchema<'a>(pub(crate) SchemaRef<'a>);

/// Map key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CelKey {
    /// `bool`.
    Bool(bool),
    /// `int`, or a `uint` that fits into `int`.
    Int(i64),
    /// `uint` above the range of `int`.
    Uint(u64),
    /// `string`.
    String(Arc<str>),
}

/// Evaluation error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// No overload accepts the argument types.
    #[error("no such overload")]
    NoOverload,
    /// Missing map key or object field.
    #[error("no such key: {0}")]
    NoKey(String),
    /// List index out of range.
    #[error("index out of bounds: {0}")]
    OutOfBounds(i64),
    /// Cost limit exceeded.
    #[error("operation cancelled: actual cost limit exceeded")]
    OverBudget,
    /// Other error.
    #[error("{0}")]
    Other(String),
}

/// Result of an evaluation.
pub type EvalResult<'a> = Result<CelValue<'a>, EvalError>;

// === impl EvalError ===

impl EvalError {
    pub(super) fn other<T>(message: impl Into<String>) -> Result<T, EvalError> {
        Err(EvalError::Other(message.into()))
    }
}

// === impl CelString ===

impl Deref for CelString<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            CelString::Borrowed(text) => text,
            CelString::Shared(text) => text,
            CelString::Pattern(pattern) => &pattern.text,
        }
    }
}

impl CelString<'_> {
    /// Returns a regular expression literal; `None` if it does not compile.
    pub(super) fn pattern(text: &str) -> Option<CelString<'static>> {
        compile_regex(text).ok()?;
        Some(CelString::Pattern(Arc::new(RegexLiteral {
            text: text.into(),
            compiled: OnceLock::new(),
        })))
    }
}

impl RegexLiteral {
    pub(super) fn compiled(&self) -> Option<&Regex> {
        self.compiled
            .get_or_init(|| compile_regex(&self.text).ok())
            .as_ref()
    }
}

impl fmt::Debug for CelString<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

// === impl CelKey ===

impl CelKey {
    /// Converts a value to a map key; `None` if its type cannot be a key.
    pub(super) fn from_value(value: &CelValue<'_>) -> Option<CelKey> {
        Some(match value {
            CelValue::Bool(flag) => CelKey::Bool(*flag),
            CelValue::Int(number) => CelKey::Int(*number),
            CelValue::Uint(number) => {
                i64::try_from(*number).map_or(CelKey::Uint(*number), CelKey::Int)
            }
            CelValue::Double(number) if number.fract() == 0.0 && number.abs() < 9e15 => {
                CelKey::Int(*number as i64)
            }
            CelValue::String(CelString::Shared(text)) => CelKey::String(text.clone()),
            CelValue::String(text) => CelKey::String(Arc::from(&**text)),
            _ => return None,
        })
    }

    pub(super) fn value(&self) -> CelValue<'static> {
        match self {
            CelKey::Bool(flag) => CelValue::Bool(*flag),
            CelKey::Int(number) => CelValue::Int(*number),
            CelKey::Uint(number) => CelValue::Uint(*number),
            CelKey::String(text) => CelValue::String(CelString::Shared(text.clone())),
        }
    }
}

// === impl CelList ===

impl<'a> CelList<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            CelList::Owned(items, _) => items.len(),
            CelList::Json(items, _) => items.len(),
        }
    }

    pub(super) fn get(&self, at: usize) -> Option<CelValue<'a>> {
        match self {
            CelList::Owned(items, _) => items.get(at).cloned(),
            CelList::Json(items, schema) => items
                .get(at)
                .map(|item| CelValue::read(item, schema.0.and_then(|node| node.items.as_deref()))),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = CelValue<'a>> + '_ {
        (0..self.len()).filter_map(|at| self.get(at))
    }

    pub(super) fn schema(&self) -> ContainerSchema<'a> {
        match self {
            CelList::Owned(_, schema) | CelList::Json(_, schema) => *schema,
        }
    }
}

// === impl CelMap ===

impl<'a> CelMap<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            CelMap::Owned(entries) | CelMap::OfMaps(entries) | CelMap::Struct(_, entries) => {
                entries.len()
            }
            CelMap::Json(entries, schema) if schema.allows_any_name() => entries.len(),
            CelMap::Json(..) => self.keys().len(),
        }
    }

    /// Returns the value of a key.
    pub(super) fn get(&self, key: &CelKey) -> Option<CelValue<'a>> {
        match (self, key) {
            (CelMap::Owned(entries) | CelMap::Struct(_, entries), key) => entries.get(key).cloned(),
            (CelMap::OfMaps(entries), key) => Some(
                entries
                    .get(key)
                    .cloned()
                    .unwrap_or_else(|| CelValue::map(BTreeMap::new())),
            ),
            (CelMap::Json(entries, schema), CelKey::String(name)) => schema.member(entries, name),
            (CelMap::Json(..), _) => None,
        }
    }

    /// Whether the map has an entry with this key.
    pub(super) fn contains(&self, key: &CelKey) -> bool {
        match self {
            CelMap::OfMaps(entries) => entries.contains_key(key),
            _ => self.get(key).is_some(),
        }
    }

    pub(super) fn keys(&self) -> Vec<CelKey> {
        match self {
            CelMap::Owned(entries) | CelMap::OfMaps(entries) | CelMap::Struct(_, entries) => {
                entries.keys().cloned().collect()
            }
            CelMap::Json(entries, schema) => entries
                .iter()
                .filter(|(_, value)| !value.is_null() || schema.allows_any_name())
                .filter_map(|(name, _)| Some(CelKey::String(schema.visible_name(name)?.into())))
                .collect(),
        }
    }
}

// === impl CelValue ===

impl<'a> CelValue<'a> {
    /// Creates a string.
    pub fn text(text: impl AsRef<str>) -> CelValue<'a> {
        CelValue::String(CelString::Shared(Arc::from(text.as_ref())))
    }

    pub(super) fn bytes(bytes: Vec<u8>) -> CelValue<'a> {
        CelValue::Bytes(bytes.into())
    }

    /// Creates a list.
    pub fn list(items: Vec<CelValue<'a>>) -> CelValue<'a> {
        CelValue::List(CelList::Owned(Arc::new(items), ContainerSchema::default()))
    }

    pub(super) fn map(entries: BTreeMap<CelKey, CelValue<'a>>) -> CelValue<'a> {
        CelValue::Map(CelMap::Owned(Arc::new(entries)))
    }

    pub(super) fn some(value: CelValue<'a>) -> CelValue<'a> {
        CelValue::Optional(Some(Arc::new(value)))
    }

    /// Returns the type; the element types of containers are dynamic.
    pub fn kind(&self) -> CelType {
        match self {
            CelValue::Null => CelType::Null,
            CelValue::Bool(_) => CelType::Bool,
            CelValue::Int(_) => CelType::Int,
            CelValue::Uint(_) => CelType::Uint,
            CelValue::Double(_) => CelType::Double,
            CelValue::String(_) => CelType::String,
            CelValue::Bytes(_) => CelType::Bytes,
            CelValue::Timestamp(_) => CelType::Timestamp,
            CelValue::Duration(_) => CelType::Duration,
            CelValue::List(_) => CelType::Dyn.list(),
            CelValue::Map(CelMap::Struct(name, _)) => CelType::Struct(name.clone()),
            CelValue::Map(_) => CelType::Map(Arc::new(CelType::Dyn), Arc::new(CelType::Dyn)),
            CelValue::Optional(_) => CelType::Dyn.optional(),
            CelValue::Type(_) => CelType::Type,
            CelValue::Opaque(opaque) => CelType::Opaque(opaque.name()),
        }
    }

    /// Returns the size for cost calculations: characters, bytes, elements or entries, otherwise 1.
    pub(super) fn size(&self) -> u64 {
        match self {
            CelValue::String(text) => text.chars().count() as u64,
            CelValue::Bytes(bytes) => bytes.len() as u64,
            CelValue::List(list) => list.len() as u64,
            CelValue::Map(map) => map.len() as u64,
            CelValue::Opaque(opaque) => opaque.size(),
            _ => 1,
        }
    }

    /// Whether two values are equal. Numbers of different types are compared by value.
    pub(super) fn equals(&self, other: &CelValue<'_>) -> bool {
        match (self, other) {
            (CelValue::Null, CelValue::Null) => true,
            (CelValue::Bool(a), CelValue::Bool(b)) => a == b,
            (CelValue::String(a), CelValue::String(b)) => **a == **b,
            (CelValue::Bytes(a), CelValue::Bytes(b)) => a == b,
            (CelValue::Timestamp(a), CelValue::Timestamp(b)) => a == b,
            (CelValue::Duration(a), CelValue::Duration(b)) => a == b,
            (CelValue::Type(a), CelValue::Type(b)) => a.name() == b.name(),
            (CelValue::Optional(a), CelValue::Optional(b)) => match (a, b) {
                (Some(a), Some(b)) => a.equals(b),
                (a, b) => a.is_none() && b.is_none(),
            },
            (CelValue::List(a), CelValue::List(b)) => a.equals(b),
            (CelValue::Map(a), CelValue::Map(b)) => {
                a.len() == b.len()
                    && a.keys().iter().all(|key| match (a.get(key), b.get(key)) {
                        (Some(a), Some(b)) => a.equals(&b),
                        _ => false,
                    })
            }
            (CelValue::Opaque(a), CelValue::Opaque(b)) => a.equals(b),
            (a, b) => a.is_number() && b.is_number() && a.compare(b) == Some(Ordering::Equal),
        }
    }

    fn is_number(&self) -> bool {
        matches!(
            self,
            CelValue::Int(_) | CelValue::Uint(_) | CelValue::Double(_)
        )
    }

    /// Compares two values; `None` if their types have no order.
    pub(super) fn compare(&self, other: &CelValue<'_>) -> Option<Ordering> {
        match (self, other) {
            (CelValue::Bool(a), CelValue::Bool(b)) => Some(a.cmp(b)),
            (CelValue::Int(a), CelValue::Int(b)) => Some(a.cmp(b)),
            (CelValue::Uint(a), CelValue::Uint(b)) => Some(a.cmp(b)),
            (CelValue::Int(a), CelValue::Uint(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (CelValue::Uint(a), CelValue::Int(b)) => Some(i128::from(*a).cmp(&i128::from(*b))),
            (CelValue::Double(a), CelValue::Double(b)) => a.partial_cmp(b),
            (CelValue::Double(a), CelValue::Int(b)) => compare_double(*a, i128::from(*b)),
            (CelValue::Double(a), CelValue::Uint(b)) => compare_double(*a, i128::from(*b)),
            (CelValue::Int(_) | CelValue::Uint(_), CelValue::Double(_)) => {
                other.compare(self).map(Ordering::reverse)
            }
            (CelValue::String(a), CelValue::String(b)) => Some((**a).cmp(&**b)),
            (CelValue::Bytes(a), CelValue::Bytes(b)) => Some(a.cmp(b)),
            (CelValue::Timestamp(a), CelValue::Timestamp(b)) => Some(a.cmp(b)),
            (CelValue::Duration(a), CelValue::Duration(b)) => Some(a.cmp(b)),
            _ => None,
        }
    }
}

/// Compares a floating-point number with an integer without rounding either.
fn compare_double(a: f64, b: i128) -> Option<Ordering> {
    if a.is_nan() {
        return None;
    }
    if a.abs() >= 1e30 {
        return Some(if a > 0.0 {
            Ordering::Greater
        } else {
            Ordering::Less
        });
    }
    let integer_order = (a.trunc() as i128).cmp(&b);
    Some(integer_order.then(a.fract().partial_cmp(&0.0).unwrap_or(Ordering::Equal)))
}

impl fmt::Display for CelValue<'_> {
    /// Formats the value for error messages, in CEL syntax.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CelValue::String(text) => write!(f, "\"{}\"", &**text),
            CelValue::Null => f.write_str("null"),
            CelValue::Bool(flag) => write!(f, "{flag}"),
            CelValue::Int(number) => write!(f, "{number}"),
            CelValue::Uint(number) => write!(f, "{number}u"),
            CelValue::Double(number) => {
                f.write_str(&super::functions::conversions::double_text(*number))
            }
            CelValue::Bytes(bytes) => write!(f, "b\"{}\"", String::from_utf8_lossy(bytes)),
            CelValue::Timestamp(time) => write!(f, "timestamp(\"{time}\")"),
            CelValue::Duration(span) => {
                write!(
                    f,
                    "duration(\"{}\")",
                    super::functions::conversions::duration_text(*span)
                )
            }
            CelValue::List(list) => {
                let items: Vec<String> = list.iter().map(|item| item.to_string()).collect();
                write!(f, "[{}]", items.join(", "))
            }
            CelValue::Map(map) => {
                let entries: Vec<String> = map
                    .keys()
                    .iter()
                    .map(|key| match map.get(key) {
                        Some(value) => format!("{}: {value}", key.value()),
                        None => key.value().to_string(),
                    })
                    .collect();
                write!(f, "{{{}}}", entries.join(", "))
            }
            CelValue::Optional(None) => f.write_str("optional.none()"),
            CelValue::Optional(Some(value)) => write!(f, "optional.of({value})"),
            CelValue::Type(kind) => f.write_str(kind.name()),
            CelValue::Opaque(opaque) => f.write_str(&opaque.text()),
        }
    }
}
