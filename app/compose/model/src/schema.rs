//! The keys of a Compose file: for each one its type, its short syntax, and how files are merged at
//! it.

mod project;
mod service;

pub(crate) use project::PROJECT;
pub(crate) use service::SERVICE;

use crate::error::Result;
use crate::node::{Node, Value};
use crate::syntax::{self, Origin};

/// Type of a value.
#[derive(Clone, Copy)]
pub(crate) enum Type {
    /// An extension, or another value that is not checked.
    Any,
    Text,
    OneOf(&'static [&'static str]),
    /// A string, number or boolean, which becomes a string.
    Scalar,
    Bool,
    /// A whole number between two limits.
    Int(i64, i64),
    Float,
    /// A size, which becomes a string with the number of bytes.
    Bytes,
    Duration,
    /// A file mode, which becomes a string with an octal number.
    Mode,
    List(&'static Type, Duplicates),
    /// A mapping with any keys, whose values are merged.
    Map(&'static Type),
    /// A mapping from any keys to scalars or null. Null replaces an earlier value.
    Pairs(Nulls),
    /// A mapping with these keys, and extensions.
    Object(&'static [(&'static str, Type)]),
    /// A number or an object.
    NumberOr(&'static Type),
    /// An object, or a string that stands for one with only this key.
    StringAs(&'static str, &'static Type),
    /// A value that a function converts or checks first.
    Converted(
        fn(&mut Origin<'_, '_>, &mut Node) -> Result<()>,
        &'static Type,
    ),
    /// A value for which a function prepares the earlier and the later value before they are
    /// merged.
    Merged(fn(&mut Node, &mut Node), &'static Type),
    /// A key that its object must have.
    Required(&'static Type),
    /// A value that can be null.
    Nullable(&'static Type),
    /// A key for which false, 0 or an empty value differs from no value.
    Kept(&'static Type),
}

/// Handling of duplicate items in a list.
#[derive(Clone, Copy)]
pub(crate) enum Duplicates {
    Allowed,
    Rejected,
    /// The last item with a key takes the place of the first one.
    Replaced(fn(&Node) -> String),
}

/// Meaning of a name without a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nulls {
    Empty,
    FromEnvironment,
}

impl Type {
    /// Returns this type, and those that it wraps.
    pub fn layers(&self) -> impl Iterator<Item = &Type> {
        std::iter::successors(Some(self), |layer| match layer {
            Self::Converted(_, inner)
            | Self::StringAs(_, inner)
            | Self::Merged(_, inner)
            | Self::Required(inner)
            | Self::Nullable(inner)
            | Self::Kept(inner)
            | Self::NumberOr(inner) => Some(*inner),
            _ => None,
        })
    }

    /// Returns the type without its wrappers.
    pub fn innermost(&self) -> &Type {
        self.layers().last().unwrap_or(self)
    }

    /// Returns the type of the value at a key, or of the items of a list.
    pub fn child(&self, key: &str) -> &Type {
        match self.innermost() {
            Self::List(item, _) | Self::Map(item) => item,
            Self::Object(fields) => fields
                .iter()
                .find(|field| field.0 == key)
                .map_or(&Self::Any, |field| &field.1),
            _ => &Self::Any,
        }
    }
}

const INT: Type = Type::Int(i64::MIN, i64::MAX);
const UNSIGNED: Type = Type::Int(0, i64::MAX);
const STRINGS: Type = Type::List(&Type::Text, Duplicates::Allowed);
const DISTINCT: Type = Type::List(&Type::Text, Duplicates::Rejected);
const SET: Type = Type::List(&Type::Text, Duplicates::Replaced(before_equals));
const OPTIONS: Type = Type::Pairs(Nulls::Empty);
const LABELS: Type = Type::Converted(syntax::pairs, &OPTIONS);
const PATH: Type = Type::Converted(syntax::path, &Type::Text);
const PATHS: Type = Type::Converted(
    syntax::string_as_list,
    &Type::List(&PATH, Duplicates::Allowed),
);
const COMPOSE_FILE: Type = Type::Converted(syntax::compose_file, &Type::Text);

fn before_equals(item: &Node) -> String {
    item.as_str()
        .and_then(|text| text.split('=').next())
        .unwrap_or_default()
        .to_owned()
}

/// Makes the later value replace the earlier one.
fn replace(earlier: &mut Node, _: &mut Node) {
    earlier.value = Value::Null;
}
