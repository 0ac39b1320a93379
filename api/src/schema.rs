//! Schemas of all types. Pruning, type checks, defaults, patches, field ownership, OpenAPI and the protobuf
//! conversion use the same table.

use std::{borrow::Cow, collections::BTreeMap, sync::LazyLock};

use serde_json::Value;

mod defaulting;
mod normalize;
pub(crate) mod structural;
mod type_table;

pub use normalize::{DecodeReport, TypeError};
pub use structural::DefaultsTooLarge;

/// Name of a built-in resource (borrowed) or custom resource (owned).
pub type CowStr = Cow<'static, str>;

/// Index of a type in its table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TypeId(pub(crate) u32);

/// Table of types.
#[derive(Debug)]
pub struct Schemas {
    /// Table of the built-in types, whose ids precede the ids in this table.
    base: Option<&'static Schemas>,
    types: Vec<ObjectType>,
    by_name: BTreeMap<CowStr, TypeId>,
    docs: Option<&'static [u8]>,
    /// Structural schema of the custom resource, if this is the table of one.
    root: Option<Box<structural::StructuralSchema>>,
}

/// Object type with declared fields.
#[derive(Clone, Debug, Default)]
pub struct ObjectType {
    /// Name with package: `core.v1.Pod`, `meta.v1.ObjectMeta`.
    pub name: CowStr,
    /// Fields, sorted by name.
    pub fields: Vec<FieldDef>,
    /// Whether the object has one owner and is replaced as a whole (`x-kubernetes-map-type: atomic`).
    pub atomic: bool,
    /// Whether undeclared fields are allowed.
    pub preserve_unknown: bool,
    /// Fields by protobuf field number, sorted.
    pub wire: Vec<(u32, ProtoField)>,
    /// Whether this type or a nested type has defaults or zero values.
    pub(crate) defaults_below: bool,
    /// Index of the type's description; the descriptions of its fields follow.
    pub(crate) doc: usize,
}

/// Target of a protobuf field number.
#[derive(Clone, Debug)]
pub enum ProtoField {
    /// Index of a field of the type.
    Field(usize),
    /// Embedded message whose fields are inlined in JSON.
    Inline(Vec<(u32, ProtoField)>),
}

/// Field of an object type.
#[derive(Clone, Debug)]
pub struct FieldDef {
    /// Name in JSON.
    pub name: CowStr,
    /// Type of the value.
    pub kind: FieldType,
    /// Go type, for error messages; empty if unknown.
    pub go_type: CowStr,
    /// Whether the field is required.
    pub required: bool,
    /// Whether Go omits the zero value (`omitempty`).
    pub omitempty: bool,
    /// Ownership and merging of a list in server-side apply.
    pub list_type: ListType,
    /// Keys that identify an element of a [`ListType::Map`].
    pub list_keys: Vec<CowStr>,
    /// Whether a map or object has one owner.
    pub atomic_map: bool,
    /// Strategic merge patch options.
    pub strategy: PatchStrategy,
    /// Key that identifies a list element in a strategic merge patch.
    pub merge_key: Option<CowStr>,
    /// Declared default value.
    pub default: Option<Value>,
    /// Value that Go writes if the field is not set. `None` if Go omits the field, or if it can be nil.
    pub zero: Option<Value>,
    /// Values of an enum as a JSON list, for OpenAPI; empty for other types.
    pub enum_json: &'static str,
}

/// Type of a field, a list element or a map value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// String.
    String,
    /// 32-bit integer.
    Int32,
    /// 64-bit integer.
    Int64,
    /// Boolean.
    Bool,
    /// Floating-point number.
    Double,
    /// Bytes, as base64 in JSON.
    Bytes,
    /// Integer or string.
    IntOrString,
    /// Quantity, such as `100m`.
    Quantity,
    /// Time with second precision.
    Time,
    /// Time with microsecond precision.
    MicroTime,
    /// Field set of `managedFields`.
    Fields,
    /// Any JSON value, with one owner.
    Raw,
    /// Any JSON value; each entry of an object has its own owners.
    Open,
    /// Object with declared fields.
    Object(TypeId),
    /// List.
    List(Box<FieldType>),
    /// Map with string keys.
    Map(Box<FieldType>),
    /// List that protobuf wraps into a separate message.
    Wrapped(Box<FieldType>),
    /// JSON schema in a CRD, or a value of another type, such as `JSONSchemaPropsOrBool`.
    SchemaOr(TypeId, Box<FieldType>),
}

/// Ownership and merging of a list (`x-kubernetes-list-type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListType {
    /// The list is replaced as a whole.
    #[default]
    Atomic,
    /// Elements are identified by value.
    Set,
    /// Elements are identified by key fields.
    Map,
}

/// Strategic merge patch options of a field (`x-kubernetes-patch-strategy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// `merge`: list elements are merged by key or value.
    pub merge: bool,
    /// `retainKeys`: the patch may list the keys that stay.
    pub retain_keys: bool,
    /// `replace`: the value is replaced as a whole.
    pub replace: bool,
}

/// Returns the table of the built-in types.
pub fn builtin() -> &'static Schemas {
    static BUILTIN: LazyLock<Schemas> = LazyLock::new(|| {
        let mut schemas = type_table::load(include_str!("../schemas.txt"));
        schemas.docs = Some(include_bytes!("../schemas-docs.zlib"));
        schemas
    });
    &BUILTIN
}

// === impl TypeId ===

impl TypeId {
    /// Type without a schema; all its fields are undeclared.
    pub const UNKNOWN: TypeId = TypeId(u32::MAX);
}

// === impl Schemas ===

impl Schemas {
    /// Returns the type of a kind. Kinds that all groups share (`DeleteOptions`, `Status`) are found in any group.
    pub fn type_of(&self, group: &str, version: &str, kind: &str) -> Option<TypeId> {
        let package = match group {
            "" => "core",
            group => group.split('.').next().unwrap_or(group),
        };
        self.by_name(&format!("{package}.{version}.{kind}"))
            .or_else(|| {
                let shared = matches!(kind, "DeleteOptions" | "Status");
                shared
                    .then(|| self.by_name(&format!("meta.v1.{kind}")))
                    .flatten()
            })
    }

    /// Returns the type with this name, such as `core.v1.PodSpec`.
    pub fn by_name(&self, name: &str) -> Option<TypeId> {
        self.by_name.get(name).copied()
    }

    /// Returns a type by id.
    pub fn get(&self, id: TypeId) -> &ObjectType {
        static UNKNOWN: LazyLock<ObjectType> = LazyLock::new(ObjectType::default);
        let at = id.0 as usize;
        let found = match self.base {
            None => self.types.get(at),
            Some(base) => base
                .types
                .get(at)
                .or_else(|| self.types.get(at - base.types.len())),
        };
        found.unwrap_or(&UNKNOWN)
    }

    /// Returns the id of a custom resource's root type in its own table.
    pub(crate) fn first_custom() -> TypeId {
        TypeId(builtin().types.len() as u32)
    }

    /// Returns the structural schema if `id` is the root type of a custom resource.
    pub(crate) fn structural_schema(&self, id: TypeId) -> Option<&structural::StructuralSchema> {
        match self.root.as_deref() {
            Some(root) if id == Schemas::first_custom() => Some(root),
            _ => None,
        }
    }

    /// Returns all types with their ids.
    pub fn types(&self) -> impl Iterator<Item = (TypeId, &ObjectType)> {
        (0..).map(TypeId).zip(&self.types)
    }

    /// Decompresses the descriptions of all types and fields. They are not cached, because they are rarely used and
    /// take memory.
    pub(crate) fn descriptions(&self) -> Vec<String> {
        use std::io::Read as _;
        let mut text = String::new();
        let Some(docs) = self.docs else {
            return Vec::new();
        };
        match flate2::read::ZlibDecoder::new(docs).read_to_string(&mut text) {
            Ok(_) => text.split('\0').map(str::to_owned).collect(),
            Err(_) => Vec::new(),
        }
    }
}

// === impl ObjectType ===

impl ObjectType {
    /// Returns the field with this name.
    pub fn field(&self, name: &str) -> Option<&FieldDef> {
        self.field_index(name).map(|at| &self.fields[at])
    }

    pub(crate) fn field_index(&self, name: &str) -> Option<usize> {
        // Most steps are decided by the first byte, without a call of `memcmp`.
        let order = |field: &str| {
            field
                .bytes()
                .next()
                .cmp(&name.bytes().next())
                .then_with(|| field.cmp(name))
        };
        self.fields
            .binary_search_by(|field| order(&field.name))
            .ok()
    }

    /// Returns the name without package, such as `Pod`.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or(&self.name)
    }
}

// === impl FieldDef ===

impl FieldDef {
    /// Creates a field with default options.
    fn new(name: CowStr, kind: FieldType) -> FieldDef {
        FieldDef {
            name,
            kind,
            go_type: CowStr::Borrowed(""),
            zero: None,
            enum_json: "",
            required: false,
            omitempty: false,
            list_type: ListType::Atomic,
            list_keys: Vec::new(),
            atomic_map: false,
            strategy: PatchStrategy::default(),
            merge_key: None,
            default: None,
        }
    }

    /// Whether the Go field is a pointer, so that zero and absent differ.
    pub fn pointer(&self) -> bool {
        self.go_type.is_empty() || self.go_type.starts_with('*')
    }

    /// Whether Go omits `value` when it encodes the field.
    pub fn omits(&self, value: &Value) -> bool {
        let omits_empty = if self.go_type.is_empty() {
            !self.required
        } else {
            self.omitempty
        };
        match value {
            Value::Null => self.zero != Some(Value::Null),
            Value::Array(items) => omits_empty && items.is_empty(),
            Value::Object(map) => {
                omits_empty && map.is_empty() && matches!(self.kind, FieldType::Map(_))
            }
            _ if !omits_empty || self.pointer() => false,
            Value::String(text) => {
                text.is_empty() && matches!(self.kind, FieldType::String | FieldType::Bytes)
            }
            Value::Bool(flag) => !flag,
            Value::Number(number) => {
                number.as_i64() == Some(0)
                    && matches!(self.kind, FieldType::Int32 | FieldType::Int64)
            }
        }
    }
}

// === impl FieldType ===

impl FieldType {
    /// Returns the object type of the value, or of the elements of a list or map.
    pub fn object(&self) -> Option<TypeId> {
        match self {
            FieldType::Object(id) => Some(*id),
            FieldType::List(inner) | FieldType::Map(inner) | FieldType::Wrapped(inner) => {
                inner.object()
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
