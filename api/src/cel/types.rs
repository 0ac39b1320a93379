//! CEL types, and declared types with size limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::json_values::escape_field_name;

/// CEL type.
#[derive(Clone, Debug, PartialEq, derive_more::Display)]
#[display("{}", self.name())]
pub enum CelType {
    /// Dynamic type, checked at run time.
    Dyn,
    /// `null_type`.
    #[display("null")]
    Null,
    /// `bool`.
    Bool,
    /// `int`.
    Int,
    /// `uint`.
    Uint,
    /// `double`.
    Double,
    /// `string`.
    String,
    /// `bytes`.
    Bytes,
    /// `google.protobuf.Timestamp`.
    #[display("timestamp")]
    Timestamp,
    /// `google.protobuf.Duration`.
    #[display("duration")]
    Duration,
    /// `type`.
    Type,
    /// List of an element type.
    #[display("list({_0})")]
    List(Arc<CelType>),
    /// Map of a key and a value type.
    #[display("map({_0}, {_1})")]
    Map(Arc<CelType>, Arc<CelType>),
    /// Optional value.
    #[display("optional_type({_0})")]
    Optional(Arc<CelType>),
    /// Object with declared fields.
    Object(Arc<CelObjectType>),
    /// Type of a Kubernetes library, such as `net.IP`, by name.
    Opaque(&'static str),
    /// Type that expressions construct by name, such as `Object.spec{}`.
    Struct(Arc<str>),
    /// Type parameter of a function signature.
    Parameter(u8),
    /// Type variable of type inference.
    TypeVar(usize),
}

/// Object type with declared fields.
#[derive(Debug)]
pub struct CelObjectType {
    /// Name for error messages.
    pub name: Box<str>,
    /// Fields by their escaped names.
    pub fields: BTreeMap<Box<str>, Arc<DeclType>>,
}

/// Declared type with size limits, for cost estimates.
#[derive(Debug)]
pub struct DeclType {
    /// CEL type.
    pub kind: CelType,
    /// Maximum number of elements, entries or characters (`MaxElements` in Kubernetes).
    pub max_elements: u64,
    /// Minimum size as JSON in bytes (`MinSerializedSize` in Kubernetes).
    pub min_serialized_size: u64,
    /// Type of the list elements or map values.
    pub items: Option<Arc<DeclType>>,
}

// === impl CelType ===

impl CelType {
    /// Returns a list type with this element type.
    pub fn list(self) -> CelType {
        CelType::List(Arc::new(self))
    }

    /// Returns a map type with string keys and this value type.
    pub fn map(self) -> CelType {
        CelType::Map(Arc::new(CelType::String), Arc::new(self))
    }

    /// Returns an optional type.
    pub fn optional(self) -> CelType {
        CelType::Optional(Arc::new(self))
    }

    /// Whether values have a fixed size: all except strings, bytes and containers.
    pub(super) fn is_scalar(&self) -> bool {
        match self {
            CelType::Bool
            | CelType::Int
            | CelType::Uint
            | CelType::Double
            | CelType::Timestamp
            | CelType::Duration => true,
            CelType::Optional(inner) => inner.is_scalar(),
            _ => false,
        }
    }

    /// Returns the type with this name; container types have dynamic elements.
    pub(super) fn named(name: &str) -> Option<CelType> {
        let any = || Arc::new(CelType::Dyn);
        Some(match name {
            "bool" => CelType::Bool,
            "int" => CelType::Int,
            "uint" => CelType::Uint,
            "double" => CelType::Double,
            "string" => CelType::String,
            "bytes" => CelType::Bytes,
            "null_type" => CelType::Null,
            "type" => CelType::Type,
            "list" => CelType::List(any()),
            "map" => CelType::Map(any(), any()),
            "dyn" => CelType::Dyn,
            "optional_type" => CelType::Optional(any()),
            "google.protobuf.Timestamp" => CelType::Timestamp,
            "google.protobuf.Duration" => CelType::Duration,
            _ => CelType::Opaque(
                OPAQUE
                    .iter()
                    .map(|(_, name)| *name)
                    .find(|known| *known == name)?,
            ),
        })
    }

    /// Returns the name without element types, as `type()` shows it.
    pub(super) fn name(&self) -> &str {
        match self {
            CelType::Dyn | CelType::Parameter(_) | CelType::TypeVar(_) => "dyn",
            CelType::Null => "null_type",
            CelType::Bool => "bool",
            CelType::Int => "int",
            CelType::Uint => "uint",
            CelType::Double => "double",
            CelType::String => "string",
            CelType::Bytes => "bytes",
            CelType::Timestamp => "google.protobuf.Timestamp",
            CelType::Duration => "google.protobuf.Duration",
            CelType::Type => "type",
            CelType::List(_) => "list",
            CelType::Map(..) => "map",
            CelType::Optional(_) => "optional_type",
            CelType::Object(object) => &object.name,
            CelType::Opaque(name) => name,
            CelType::Struct(name) => name,
        }
    }
}

/// Library types: name in function signatures, and name in CEL.
pub(super) const OPAQUE: &[(&str, &str)] = &[
    ("URL", "kubernetes.URL"),
    ("IP", "net.IP"),
    ("CIDR", "net.CIDR"),
    ("Quantity", "kubernetes.Quantity"),
    ("Semver", "kubernetes.Semver"),
    ("Format", "kubernetes.NamedFormat"),
    ("Authorizer", "kubernetes.authorization.Authorizer"),
    ("PathCheck", "kubernetes.authorization.PathCheck"),
    ("GroupCheck", "kubernetes.authorization.GroupCheck"),
    ("ResourceCheck", "kubernetes.authorization.ResourceCheck"),
    ("Decision", "kubernetes.authorization.Decision"),
];

// Types with the same name are declared at the same place.
impl PartialEq for CelObjectType {
    fn eq(&self, other: &CelObjectType) -> bool {
        self.name == other.name
    }
}

// === impl DeclType ===

impl DeclType {
    /// Creates a type without size limits.
    pub fn plain(kind: CelType) -> DeclType {
        DeclType {
            kind,
            max_elements: 0,
            min_serialized_size: 1,
            items: None,
        }
    }

    /// Returns the declared type of a field.
    pub(super) fn field(&self, name: &str) -> Option<&Arc<DeclType>> {
        match &self.kind {
            CelType::Object(object) => object.field(name),
            _ => None,
        }
    }
}

impl CelObjectType {
    /// Returns a field by its escaped name. Reserved words may also be written without escaping.
    pub(super) fn field(&self, name: &str) -> Option<&Arc<DeclType>> {
        self.fields
            .get(name)
            .or_else(|| self.fields.get(&*escape_field_name(name)?))
    }

    /// Creates an object type whose fields have no size limits.
    pub fn of<'f>(name: &str, fields: impl IntoIterator<Item = (&'f str, CelType)>) -> CelType {
        let fields = fields
            .into_iter()
            .map(|(name, kind)| (name.into(), Arc::new(DeclType::plain(kind))))
            .collect();
        CelType::Object(Arc::new(CelObjectType {
            name: name.into(),
            fields,
        }))
    }
}
