//! Paths of the resources, with actions, kinds and query parameters.

use serde_json::{Map, Value, json};

use super::{
    OpenApiVersion,
    definitions::{META, full_name, kind, list_name, type_name},
};
use crate::{
    registry::{Resource, ResourceVerb, Subresource},
    schema::Schemas,
};

const JSON: &str = "application/json";
const PATCH_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

/// HTTP operation on a path.
struct PathOperation {
    method: &'static str,
    action: &'static str,
    /// Kind of the object that the operation is about.
    kind: Value,
    /// Type of the request body.
    body: Option<String>,
    /// Type of the response.
    response: Option<String>,
    query: &'static [(&'static str, &'static str)],
    id: String,
}

const WRITE: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
    ("pretty", "string"),
];
const PATCH: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
    ("force", "boolean"),
    ("pretty", "string"),
];
const LIST: &[(&str, &str)] = &[
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("pretty", "string"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const DELETE: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("gracePeriodSeconds", "integer"),
    ("orphanDependents", "boolean"),
    ("pretty", "string"),
    ("propagationPolicy", "string"),
];
const GET: &[(&str, &str)] = &[("pretty", "string")];

/// Returns the paths of all resources.
pub(super) fn all(
    schemas: &Schemas,
    resources: &[&Resource],
    openapi_version: OpenApiVersion,
) -> Value {
    let mut paths = Map::new();
    for resource in resources {
        PathWriter {
            schemas,
            resource,
            openapi_version,
        }
        .resource(&mut paths);
    }
    Value::Object(paths)
}

struct PathWriter<'a> {
    schemas: &'a Schemas,
    resource: &'a Resource,
    openapi_version: OpenApiVersion,
}

// === impl PathWriter ===

impl PathWriter<'_> {
    fn resource(&self, paths: &mut Map<String, Value>) {
        let resource = self.resource;
        let root = format!("/{}", super::v3_path(&resource.group, &resource.version));
        let plural = &resource.plural;
        let collection = if resource.namespaced() {
            format!("{root}/namespaces/{{namespace}}/{plural}")
        } else {
            format!("{root}/{plural}")
        };
        self.add_path(paths, collection.clone(), self.collection());
        if resource.namespaced() && resource.verbs.contains(&ResourceVerb::List) {
            let list = self.list("ForAllNamespaces");
            self.add_path(paths, format!("{root}/{plural}"), vec![list]);
        }
        if resource.verbs.contains(&ResourceVerb::Get) {
            self.add_path(paths, format!("{collection}/{{name}}"), self.item());
        }
        for sub in &resource.subresources {
            let path = format!("{collection}/{{name}}/{}", sub.name);
            self.add_path(paths, path, self.subresource(sub));
        }
    }

    fn own_type(&self) -> Option<String> {
        Some(type_name(self.schemas, self.resource))
    }

    fn operation(&self, method: &'static str, action: &'static str, suffix: &str) -> PathOperation {
        let scope = if self.resource.namespaced() {
            "Namespaced"
        } else {
            ""
        };
        let verb = match action {
            "post" => "create",
            "put" => "replace",
            "get" => "read",
            "deletecollection" => "deleteCollectionOf",
            other => other,
        };
        PathOperation {
            method,
            action,
            kind: kind(
                &self.resource.group,
                &self.resource.version,
                &self.resource.kind,
            ),
            body: None,
            response: self.own_type(),
            query: GET,
            id: format!(
                "{verb}{}{scope}{}{suffix}",
                self.id_prefix(),
                self.resource.kind
            ),
        }
    }

    fn id_prefix(&self) -> String {
        let group = self
            .resource
            .group
            .split('.')
            .next()
            .filter(|group| !group.is_empty())
            .unwrap_or("core");
        [group, &self.resource.version]
            .into_iter()
            .map(capitalize)
            .collect()
    }

    fn list(&self, suffix: &str) -> PathOperation {
        let response = Some(list_name(self.schemas, self.resource));
        PathOperation {
            response,
            query: LIST,
            ..self.operation("get", "list", suffix)
        }
    }

    /// Returns an operation whose request body is an object of the resource.
    fn write(&self, method: &'static str, suffix: &str) -> PathOperation {
        PathOperation {
            body: self.own_type(),
            query: WRITE,
            ..self.operation(method, method, suffix)
        }
    }

    fn delete(&self, action: &'static str) -> PathOperation {
        let delete = self.operation("delete", action, "");
        PathOperation {
            body: meta_type("DeleteOptions"),
            response: meta_type("Status"),
            query: DELETE,
            ..delete
        }
    }

    fn collection(&self) -> Vec<PathOperation> {
        let verbs = &self.resource.verbs;
        let mut operations = Vec::new();
        if verbs.contains(&ResourceVerb::List) {
            operations.push(self.list(""));
        }
        if verbs.contains(&ResourceVerb::Create) {
            operations.push(self.write("post", ""));
        }
        if verbs.contains(&ResourceVerb::DeleteCollection) {
            operations.push(self.delete("deletecollection"));
        }
        operations
    }

    fn item(&self) -> Vec<PathOperation> {
        let mut operations = self.read_write(&self.resource.verbs, "");
        if self.resource.verbs.contains(&ResourceVerb::Delete) {
            operations.push(self.delete("delete"));
        }
        operations
    }

    fn read_write(&self, verbs: &[ResourceVerb], suffix: &str) -> Vec<PathOperation> {
        let mut operations = Vec::new();
        if verbs.contains(&ResourceVerb::Get) {
            operations.push(self.operation("get", "get", suffix));
        }
        if verbs.contains(&ResourceVerb::Update) {
            operations.push(self.write("put", suffix));
        }
        if verbs.contains(&ResourceVerb::Patch) {
            let patch = self.operation("patch", "patch", suffix);
            operations.push(PathOperation {
                body: meta_type("Patch"),
                query: PATCH,
                ..patch
            });
        }
        operations
    }

    fn subresource(&self, sub: &Subresource) -> Vec<PathOperation> {
        let suffix = capitalize(&sub.name);
        let connect = matches!(&*sub.name, "attach" | "exec" | "portforward" | "proxy");
        let subresource_kind = kind(&sub.group, &sub.version, &sub.kind);
        let own = || {
            self.resource
                .crd_version
                .as_ref()
                .and_then(|_| self.own_type())
        };
        let body = sub
            .schema
            .map(|id| full_name(&self.schemas.get(id).name))
            .or_else(own);
        let mut operations = self.read_write(&sub.verbs, &suffix);
        if sub.verbs.contains(&ResourceVerb::Create) {
            operations.push(PathOperation {
                body: body.clone(),
                ..self.write("post", &suffix)
            });
        }
        for operation in &mut operations {
            operation.kind = subresource_kind.clone();
            if connect {
                operation.action = "connect";
                operation.body = None;
                operation.response = None;
            } else if sub.name == "log" {
                operation.response = None;
            } else {
                operation.response = body.clone();
                if matches!(operation.method, "put" | "post") {
                    operation.body = body.clone();
                }
            }
        }
        operations
    }

    fn add_path(
        &self,
        paths: &mut Map<String, Value>,
        path: String,
        operations: Vec<PathOperation>,
    ) {
        if operations.is_empty() {
            return;
        }
        let mut item = Map::new();
        for operation in &operations {
            item.insert(operation.method.to_owned(), self.render(operation));
        }
        let parameters: Vec<Value> = [("namespace", "{namespace}"), ("name", "{name}")]
            .into_iter()
            .filter(|(_, marker)| path.contains(marker))
            .map(|(name, _)| self.parameter(name, "path", "string"))
            .collect();
        if !parameters.is_empty() {
            item.insert("parameters".to_owned(), parameters.into());
        }
        paths.insert(path, Value::Object(item));
    }

    fn parameter(&self, name: &str, location: &str, type_name_of: &str) -> Value {
        let mut parameter = match self.openapi_version {
            OpenApiVersion::V2 => {
                json!({"name": name, "in": location, "type": type_name_of, "uniqueItems": true})
            }
            OpenApiVersion::V3 => {
                json!({"name": name, "in": location, "schema": {"type": type_name_of, "uniqueItems": true}})
            }
        };
        if location == "path" {
            parameter["required"] = true.into();
        }
        parameter
    }

    fn render(&self, operation: &PathOperation) -> Value {
        let mut parameters: Vec<Value> = operation
            .query
            .iter()
            .map(|(name, type_name_of)| self.parameter(name, "query", type_name_of))
            .collect();
        let reference = |name: &String| json!({"$ref": self.openapi_version.reference(name)});
        let patch = operation.action == "patch";
        let any = json!({"type": "object"});
        let body = operation
            .body
            .as_ref()
            .map(|name| if patch { any.clone() } else { reference(name) });
        let tag = if self.resource.group.is_empty() {
            "core"
        } else {
            &*self.resource.group
        };
        let mut rendered = json!({
            "operationId": operation.id,
            "tags": [format!("{}_{}", tag.split('.').next().unwrap_or(tag), self.resource.version)],
            "x-kubernetes-action": operation.action,
            "x-kubernetes-group-version-kind": operation.kind,
        });
        let types: Vec<&str> = if patch {
            // Custom resources have no merge keys, so they do not support strategic merge patch.
            PATCH_TYPES
                .into_iter()
                .filter(|media| self.resource.crd_version.is_none() || !media.contains("strategic"))
                .collect()
        } else {
            vec![JSON]
        };
        let required = matches!(operation.method, "post" | "put" | "patch");
        let mut ok = json!({"description": "OK"});
        match self.openapi_version {
            OpenApiVersion::V2 => {
                if let Some(schema) = body {
                    parameters
                        .push(json!({"name": "body", "in": "body", "required": required, "schema": schema}));
                }
                rendered["consumes"] = if patch { json!(types) } else { json!(["*/*"]) };
                rendered["produces"] = json!([JSON]);
                if let Some(response) = &operation.response {
                    ok["schema"] = reference(response);
                }
            }
            OpenApiVersion::V3 => {
                if let Some(schema) = body {
                    let content: Map<String, Value> = types
                        .iter()
                        .map(|media| ((*media).to_owned(), json!({"schema": schema})))
                        .collect();
                    rendered["requestBody"] = json!({"content": content, "required": required});
                }
                if let Some(response) = &operation.response {
                    ok["content"] = json!({JSON: {"schema": reference(response)}});
                }
            }
        }
        rendered["responses"] = json!({"200": ok});
        if !parameters.is_empty() {
            rendered["parameters"] = parameters.into();
        }
        rendered
    }
}

fn meta_type(name: &str) -> Option<String> {
    Some(format!("{META}.{name}"))
}

fn capitalize(word: &str) -> String {
    let mut chars = word.chars();
    chars
        .next()
        .map(|first| first.to_ascii_uppercase())
        .into_iter()
        .chain(chars)
        .collect()
}
