//! What the registry entry of a custom resource has from its CustomResourceDefinition: schema, columns and scale paths.

use std::sync::OnceLock;

use bytes::Bytes;
use serde_json::Value;

use crate::field_error::FieldError;
use crate::json::fields::{items, text};
use crate::json_path::JsonPath;
use crate::schema::Schemas;
use crate::validation_rules::Validator;
use crate::work;

/// Work of building the types of a schema, per byte of the CRD, as [`work::charge`] measures it.
const BUILD_WORK: usize = 4;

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
    rules: OnceLock<Validator>,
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

// === impl CrdVersion ===

impl CrdVersion {
    /// Reads entry `index` of `spec.versions`. `crd` is the parsed form of `stored`.
    pub(crate) fn read(crd: &Value, stored: &Bytes, index: usize, since: u64) -> CrdVersion {
        let spec = &crd["spec"];
        let version = &spec["versions"][index];
        let conversion = &spec["conversion"];
        let kind = text(&crd["status"]["acceptedNames"]["kind"]);
        CrdVersion {
            definition: text(&crd["metadata"]["name"]).into(),
            terminating: crd["metadata"]["deletionTimestamp"].is_string(),
            columns: items(&version["additionalPrinterColumns"])
                .iter()
                .filter_map(PrinterColumn::read)
                .collect(),
            scale: ScalePaths::read(&version["subresources"]["scale"]),
            selectable: items(&version["selectableFields"])
                .iter()
                .map(|field| text(&field["jsonPath"]).trim_start_matches('.').into())
                .collect(),
            since,
            conversion_webhook: (conversion["strategy"] == "Webhook")
                .then(|| conversion["webhook"].clone()),
            stored: stored.clone(),
            version: index,
            type_name: type_name(text(&spec["group"]), text(&version["name"]), kind),
            schemas: OnceLock::new(),
            rules: OnceLock::new(),
        }
    }

    /// Returns the types of the schema. The first call builds them.
    pub fn schemas(&self) -> &Schemas {
        if self.schemas.get().is_none() {
            work::charge(self.stored.len() * BUILD_WORK);
        }
        self.schemas
            .get_or_init(|| Schemas::custom(self.type_name.clone(), &self.schema()))
    }

    /// Parses the stored CRD again and returns its `openAPIV3Schema`.
    pub(crate) fn schema(&self) -> Value {
        // Error ignored: these bytes were parsed before.
        let definition: Value = serde_json::from_slice(&self.stored).unwrap_or_default();
        let Value::Object(mut definition) = definition else {
            return Value::Null;
        };
        let mut spec = definition.remove("spec").unwrap_or_default();
        spec["versions"][self.version]["schema"]["openAPIV3Schema"].take()
    }

    /// Returns the name of its type in the OpenAPI documents, such as `com.example.v1.Widget`.
    pub(crate) fn type_name(&self) -> &str {
        &self.type_name
    }

    /// Validates an object against the schema and its validation rules; `old` is the existing object in an update.
    pub(crate) fn check(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let Some(root) = self.schemas().structural_schema(Schemas::first_custom()) else {
            return Vec::new();
        };
        self.rules
            .get_or_init(|| Validator::new(root))
            .check(root, object, old)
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

/// Returns the name of a type in the OpenAPI documents, such as `com.example.v1.Widget`.
fn type_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').collect();
    parts.reverse();
    parts.extend([version, kind]);
    parts.join(".")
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
            Some(
                path.fields()?
                    .into_iter()
                    .map(Into::into)
                    .collect::<Vec<Box<str>>>(),
            )
        };
        Some(ScalePaths {
            spec: path("specReplicasPath")?,
            status: path("statusReplicasPath")?,
            selector: path("labelSelectorPath").filter(|path| !path.is_empty()),
        })
    }
}
