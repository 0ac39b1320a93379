//! Custom resources: builds the registry entries of a CustomResourceDefinition and accepts its names.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde_json::{Map, Value};

use crate::field_error::FieldError;
use crate::json_path::JsonPath;
use crate::kind::{self, Kind, SCALE, STATUS};
use crate::registry::{ALL_VERBS, CowStr, Resource, ResourceScope, Subresource};
use crate::schema::{self, Schemas};
use crate::work;

mod api_approval;
mod names;

pub use api_approval::Approval;
pub use names::{CrdNames, accept_names, set_terminating};

/// API group of CustomResourceDefinitions.
pub const GROUP: &str = "apiextensions.k8s.io";
/// Plural name of CustomResourceDefinitions.
pub const PLURAL: &str = "customresourcedefinitions";
/// Finalizer that delays the deletion of a CRD until its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Work of building the types of a schema, per byte of the CRD, as [`work::charge`] measures it.
const BUILD_WORK: usize = 4;

/// Parsed CustomResourceDefinition.
#[derive(Clone, Debug)]
pub struct Crd {
    /// `metadata.name`.
    pub name: Box<str>,
    /// API group of the custom resources.
    pub group: Box<str>,
    /// `status.acceptedNames`.
    pub accepted_names: CrdNames,
    /// Whether another CRD uses some of the requested names: the condition `NamesAccepted` is not true.
    pub names_conflict: bool,
    /// Revision at which the current versions and schemas took effect.
    pub schema_revision: u64,
    /// Served versions, preferred version first. Empty until the condition `Established` is true.
    pub resources: Vec<Arc<Resource>>,
    /// Versions that are not served. Entries of `managedFields` may still refer to them.
    pub unserved: Vec<Arc<Resource>>,
}

/// One version of a CustomResourceDefinition.
#[derive(Debug)]
pub struct CrdVersion {
    /// Name of the CRD.
    pub definition: Box<str>,
    /// Whether the CRD is being deleted, with all its custom resources.
    pub terminating: bool,
    /// `additionalPrinterColumns`.
    pub columns: Vec<PrinterColumn>,
    /// Field paths of the scale subresource.
    pub scale: Option<ScalePaths>,
    /// Fields that field selectors can use, such as `spec.color`.
    pub selectable: Vec<Box<str>>,
    /// Revision at which this schema took effect. Objects written later match it.
    pub since: u64,
    /// `spec.conversion.webhook`, if the conversion strategy is `Webhook`.
    pub conversion_webhook: Option<Value>,
    /// Stored JSON of the CRD.
    stored: Bytes,
    /// Index in `spec.versions`.
    version: usize,
    type_name: String,
    schemas: OnceLock<Schemas>,
}

/// Entry of `additionalPrinterColumns`.
#[derive(Clone, Debug)]
pub struct PrinterColumn {
    /// Column heading.
    pub name: Box<str>,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub kind: Box<str>,
    /// OpenAPI format: a hint for clients.
    pub format: Box<str>,
    /// Description of the column.
    pub description: Box<str>,
    /// 0: shown in the standard view. Greater: only in the wide view.
    pub priority: i64,
    /// JSON path of the value.
    pub path: JsonPath,
}

/// Field paths of the scale subresource.
#[derive(Clone, Debug)]
pub struct ScalePaths {
    /// `specReplicasPath`.
    pub spec: Vec<Box<str>>,
    /// `statusReplicasPath`.
    pub status: Vec<Box<str>>,
    /// `labelSelectorPath`.
    pub selector: Option<Vec<Box<str>>>,
}

// === impl Crd ===

impl Crd {
    /// Parses a stored CRD. `since` is the revision at which its current schemas took effect.
    pub fn read(stored: &Bytes, since: u64) -> Option<Crd> {
        let object: Value = serde_json::from_slice(stored).ok()?;
        let (spec, status) = (&object["spec"], &object["status"]);
        let mut definition = Crd {
            name: text(&object["metadata"]["name"]).into(),
            group: text(&spec["group"]).into(),
            accepted_names: CrdNames::of(&status["acceptedNames"]),
            names_conflict: !names::is_condition_true(&object, "NamesAccepted"),
            schema_revision: since,
            resources: Vec::new(),
            unserved: Vec::new(),
        };
        if names::is_condition_true(&object, "Established") {
            let origin = CrdSource { object: &object, stored, since };
            for (at, version) in items(&spec["versions"]).iter().enumerate() {
                let list = if version["served"] == true {
                    &mut definition.resources
                } else {
                    &mut definition.unserved
                };
                list.push(Arc::new(origin.resource(at)));
            }
            definition
                .resources
                .sort_by(|a, b| crate::registry::compare_kube_versions(&a.version, &b.version));
        }
        Some(definition)
    }
}

/// Source of the registry entries of a CRD.
struct CrdSource<'a> {
    object: &'a Value,
    stored: &'a Bytes,
    since: u64,
}

// === impl CrdSource ===

impl CrdSource<'_> {
    fn resource(&self, at: usize) -> Resource {
        let (spec, status) = (&self.object["spec"], &self.object["status"]);
        let version = &spec["versions"][at];
        let names = &status["acceptedNames"];
        let owned = |value: &Value| CowStr::Owned(text(value).to_owned());
        let all = |value: &Value| items(value).iter().map(owned).collect();
        let (group, name, kind) = (owned(&spec["group"]), owned(&version["name"]), owned(&names["kind"]));
        let storage = items(&spec["versions"]).iter().find(|version| version["storage"] == true);
        let storage = storage.map_or(CowStr::Borrowed(""), |version| owned(&version["name"]));
        // Whether all objects are stored in this version.
        let sole_storage_version =
            storage == name && items(&status["storedVersions"]).iter().all(|stored| *stored == *name);
        let sub = |behavior: &'static kind::Subresource, group: CowStr, version: CowStr, kind: CowStr| {
            Subresource {
                // The status has the schema of the object.
                schema: behavior.body.and_then(|_| schema::builtin().type_of(&group, &version, &kind)),
                name: behavior.name.into(),
                group,
                version,
                kind,
                verbs: behavior.verbs.to_vec(),
                behavior,
            }
        };
        let mut subresources = Vec::new();
        if version["subresources"]["scale"].is_object() {
            subresources.push(sub(&SCALE, "autoscaling".into(), "v1".into(), "Scale".into()));
        }
        if version["subresources"]["status"].is_object() {
            subresources.push(sub(&STATUS, group.clone(), name.clone(), kind.clone()));
        }
        Resource {
            list_kind: owned(&names["listKind"]),
            plural: owned(&names["plural"]),
            singular: owned(&names["singular"]),
            short_names: all(&names["shortNames"]),
            categories: all(&names["categories"]),
            scope: if spec["scope"] == "Namespaced" {
                ResourceScope::Namespaced
            } else {
                ResourceScope::Cluster
            },
            verbs: ALL_VERBS.to_vec(),
            subresources,
            schema: Schemas::first_custom(),
            stored_as: (!sole_storage_version).then(|| (group.clone(), storage)),
            behavior: &Kind::CUSTOM,
            deprecation: deprecation(version, &group, &name, &kind),
            crd_version: Some(Arc::new(self.crd_version(at, version, type_name(&group, &name, &kind)))),
            group,
            version: name,
            kind,
        }
    }

    /// Returns `spec.conversion.webhook` if the conversion strategy is `Webhook`.
    fn conversion_webhook(&self) -> Option<Value> {
        let conversion = &self.object["spec"]["conversion"];
        (conversion["strategy"] == "Webhook").then(|| conversion["webhook"].clone())
    }

    fn crd_version(&self, at: usize, version: &Value, type_name: String) -> CrdVersion {
        CrdVersion {
            definition: text(&self.object["metadata"]["name"]).into(),
            terminating: self.object["metadata"]["deletionTimestamp"].is_string(),
            columns: items(&version["additionalPrinterColumns"])
                .iter()
                .filter_map(PrinterColumn::read)
                .collect(),
            scale: ScalePaths::read(&version["subresources"]["scale"]),
            selectable: items(&version["selectableFields"])
                .iter()
                .map(|field| text(&field["jsonPath"]).trim_start_matches('.').into())
                .collect(),
            since: self.since,
            conversion_webhook: self.conversion_webhook(),
            stored: self.stored.clone(),
            version: at,
            type_name,
            schemas: OnceLock::new(),
        }
    }
}

/// Returns the warning for requests that use a deprecated version.
fn deprecation(version: &Value, group: &str, name: &str, kind: &str) -> Option<CowStr> {
    let custom_warning = version["deprecationWarning"].as_str().map(str::to_owned);
    let warning = || custom_warning.unwrap_or_else(|| format!("{group}/{name} {kind} is deprecated"));
    (version["deprecated"] == true).then(warning).map(CowStr::Owned)
}

/// Returns the name of a type in the OpenAPI documents, such as `com.example.v1.Widget`.
fn type_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').collect();
    parts.reverse();
    parts.extend([version, kind]);
    parts.join(".")
}

// === impl CrdVersion ===

impl CrdVersion {
    /// Returns the types of the schema. The first call builds them.
    pub fn schemas(&self) -> &Schemas {
        if self.schemas.get().is_none() {
            work::charge(self.stored.len() * BUILD_WORK);
        }
        self.schemas.get_or_init(|| Schemas::custom(self.type_name.clone(), &self.schema()))
    }

    /// Parses the stored CRD again and returns its `openAPIV3Schema`.
    pub(crate) fn schema(&self) -> Value {
        let definition: Value = serde_json::from_slice(&self.stored).unwrap_or_default();
        let Value::Object(mut definition) = definition else { return Value::Null };
        let mut spec = definition.remove("spec").unwrap_or_default();
        spec["versions"][self.version]["schema"]["openAPIV3Schema"].take()
    }

    /// Returns the name of its type in the OpenAPI documents, such as `com.example.v1.Widget`.
    pub(crate) fn type_name(&self) -> &str {
        &self.type_name
    }

    /// Validates an object; `old` is the existing object in an update.
    pub(crate) fn check(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = self.schemas().check(object, old);
        if let Some(scale) = &self.scale {
            for path in [&scale.spec, &scale.status] {
                if let Some(number) = at(object, path).and_then(Value::as_i64).filter(|number| *number < 0) {
                    errors.push(FieldError::invalid(
                        path.join("."),
                        number,
                        "should be a non-negative integer",
                    ));
                }
            }
        }
        errors
    }

    /// Prunes and defaults an object that was written with an older schema.
    pub fn apply_current_schema(&self, object: &mut Value) {
        let schemas = self.schemas();
        let id = Schemas::first_custom();
        let _dropped = schemas.prune(id, object);
        // An object whose defaults have become too large stays readable, without some of them.
        let _ = schemas.default(id, object);
    }
}

/// Returns the value at a path of field names.
pub fn at<'v>(object: &'v Value, path: &[Box<str>]) -> Option<&'v Value> {
    path.iter().try_fold(object, |value, name| value.get(&**name))
}

/// Sets the value at a path of field names. Creates missing parent objects.
pub fn put(object: &mut Value, path: &[Box<str>], value: Value) {
    let mut target = object;
    for name in path {
        if !target.is_object() {
            *target = Value::Object(Map::new());
        }
        target = &mut target[&**name];
    }
    *target = value;
}

// === impl PrinterColumn ===

impl PrinterColumn {
    fn read(column: &Value) -> Option<PrinterColumn> {
        Some(PrinterColumn {
            name: text(&column["name"]).into(),
            kind: text(&column["type"]).into(),
            format: text(&column["format"]).into(),
            description: text(&column["description"]).into(),
            priority: column["priority"].as_i64().unwrap_or(0),
            path: JsonPath::parse(text(&column["jsonPath"]))?,
        })
    }
}

// === impl ScalePaths ===

impl ScalePaths {
    fn read(scale: &Value) -> Option<ScalePaths> {
        let path = |name: &str| {
            let path = JsonPath::parse(scale[name].as_str()?)?;
            Some(path.fields()?.into_iter().map(Into::into).collect::<Vec<Box<str>>>())
        };
        Some(ScalePaths {
            spec: path("specReplicasPath")?,
            status: path("statusReplicasPath")?,
            selector: path("labelSelectorPath").filter(|path| !path.is_empty()),
        })
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests;
