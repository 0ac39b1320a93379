//! Reads manifests from files, directories, URLs, kustomizations and stdin.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use api_typed::object::ObjectKey;
use clap::Args;
use client::core::object::ObjectRef;
use client::params::WriteParams;
use client::{Client, ClientError};
use futures::future::BoxFuture;
use serde_json::Value;

use super::client_config::{CliSession, text_at};
use super::discovery::ApiResource;
use super::error::{Error, Result, message};
use super::{flag_help, kustomize, yaml};

mod download;

/// Maximum size of a manifest file.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Flags for manifest files.
#[derive(Args, Clone, Debug, Default)]
pub struct FilenameArgs {
    /// Files, directories, or `-` for stdin.
    #[arg(short, long = "filename", value_name = "FILE", value_delimiter = ',', help = flag_help::FILENAME)]
    pub filename: Vec<String>,
    /// Whether to read subdirectories.
    #[arg(short = 'R', long, help = flag_help::RECURSIVE)]
    pub recursive: bool,
    /// Directory or URL of a kustomization, which the installed kustomize builds
    #[arg(short, long, value_name = "DIR", conflicts_with_all = ["filename", "recursive"])]
    pub kustomize: Option<String>,
}

/// Object from a manifest file, or from flags.
#[derive(Clone, Debug)]
pub struct Document {
    /// Object.
    pub value: Value,
    /// Path of the file for error messages; empty for objects from flags.
    pub source: String,
}

/// Object from a manifest with its API resource.
#[derive(Clone, Debug)]
pub struct ManifestObject {
    /// Object, including its namespace.
    pub value: Value,
    /// Path of the file for error messages; empty for objects from flags.
    pub source: String,
    /// API resource of the object.
    pub api: ApiResource,
    /// Reference to the object.
    pub target: ObjectRef,
}

// === impl ManifestObject ===

impl ManifestObject {
    /// Creates `value`, which is a version of this object, in the namespace of this object.
    pub(crate) async fn create(
        &self,
        client: &Client,
        value: &Value,
        params: &WriteParams,
    ) -> Result<Value, ClientError> {
        client
            .create_object(
                &self.api.resource,
                self.target.key.namespace_opt(),
                value,
                params,
            )
            .await
    }

    /// Returns the error of a request, with the path of the manifest. `action` is a word such as `creating`.
    pub(crate) fn error(&self, action: &'static str, source: ClientError) -> Error {
        Error::Sourced {
            action,
            source_name: self.source.clone(),
            source,
        }
    }
}

// === impl FilenameArgs ===

impl FilenameArgs {
    /// Whether no file was given.
    pub fn is_empty(&self) -> bool {
        self.filename.is_empty() && self.kustomize.is_none()
    }

    /// Fails unless a file was given.
    pub fn require(&self) -> Result<()> {
        if self.is_empty() {
            message("must specify one of -f and -k")
        } else {
            Ok(())
        }
    }

    /// Reads all objects of all files.
    pub fn read(&self) -> Result<Vec<Document>> {
        let mut documents = Vec::new();
        if let Some(directory) = &self.kustomize {
            documents = parse(&kustomize::build(directory)?, directory)?;
        }
        for name in &self.filename {
            if name == "-" {
                documents.append(&mut parse(
                    &read_limited(std::io::stdin().lock(), "STDIN")?,
                    "STDIN",
                )?);
                continue;
            }
            if download::is_url(name) {
                documents.append(&mut parse(&download::read(name, MAX_FILE_BYTES)?, name)?);
                continue;
            }
            for path in self.paths(Path::new(name))? {
                documents.append(&mut read_file(&path)?);
            }
        }
        if documents.is_empty() && !self.is_empty() {
            return message("no objects passed to apply");
        }
        Ok(documents)
    }

    /// Returns the manifest files of a directory, or the path itself if it is a file.
    fn paths(&self, root: &Path) -> Result<Vec<PathBuf>> {
        let source = root.display().to_string();
        let kind = std::fs::metadata(root).map_err(|error| file_error(&source, &error))?;
        if !kind.is_dir() {
            return Ok(vec![root.to_owned()]);
        }
        let mut paths = Vec::new();
        let mut directories = vec![root.to_owned()];
        while let Some(directory) = directories.pop() {
            let name = directory.display().to_string();
            let mut entries: Vec<PathBuf> = std::fs::read_dir(&directory)
                .and_then(|entries| {
                    entries
                        .map(|entry| entry.map(|entry| entry.path()))
                        .collect()
                })
                .map_err(|error| file_error(&name, &error))?;
            entries.sort();
            for path in entries {
                let extension = path.extension().and_then(|extension| extension.to_str());
                if path.is_dir() {
                    if self.recursive {
                        directories.push(path);
                    }
                } else if matches!(extension, Some("yaml" | "yml" | "json")) {
                    paths.push(path);
                }
            }
        }
        if paths.is_empty() {
            return message(format!(
                "error reading [{source}]: recognized file extensions are [.json .yaml .yml]"
            ));
        }
        paths.sort();
        Ok(paths)
    }
}

fn file_error(source: &str, error: &std::io::Error) -> Error {
    match error.kind() {
        std::io::ErrorKind::NotFound => {
            Error::Message(format!("the path \"{source}\" does not exist"))
        }
        _ => Error::Message(format!("the path \"{source}\" cannot be accessed: {error}")),
    }
}

fn read_limited(reader: impl std::io::Read, source: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader
        .take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| file_error(source, &error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return message(format!(
            "{source}: larger than {} MiB",
            MAX_FILE_BYTES >> 20
        ));
    }
    Ok(bytes)
}

/// Reads the objects of one file.
pub fn read_file(path: &Path) -> Result<Vec<Document>> {
    let source = path.display().to_string();
    let file = std::fs::File::open(path).map_err(|error| file_error(&source, &error))?;
    parse(&read_limited(file, &source)?, &source)
}

/// Parses the objects of one file.
pub fn parse(bytes: &[u8], source: &str) -> Result<Vec<Document>> {
    let values = yaml::parse(bytes)
        .map_err(|error| Error::Message(format!("error parsing {source}: {error}")))?;
    documents_of(values, source)
}

/// Returns the objects in the parsed documents of a file.
pub fn documents_of(values: Vec<Value>, source: &str) -> Result<Vec<Document>> {
    let mut documents = Vec::new();
    for value in values {
        flatten_list(value, source, &mut documents)?;
    }
    Ok(documents)
}

/// Adds an object, or the items of a `List`, to `documents`.
fn flatten_list(mut value: Value, source: &str, documents: &mut Vec<Document>) -> Result<()> {
    if !value.is_object() {
        return message(format!(
            "error parsing {source}: a document is not an object with apiVersion and kind"
        ));
    }
    let kind = text_at(&value, "/kind").to_owned();
    if kind.is_empty() {
        return message(format!(
            "error validating \"{source}\": error validating data: kind not set"
        ));
    }
    if text_at(&value, "/apiVersion").is_empty() {
        return message(format!(
            "error validating \"{source}\": error validating data: apiVersion not set"
        ));
    }
    if kind.ends_with("List")
        && let Some(Value::Array(items)) = value.get_mut("items").map(Value::take)
    {
        return items
            .into_iter()
            .try_for_each(|item| flatten_list(item, source, documents));
    }
    for field in ["name", "generateName", "namespace"] {
        let found = &value["metadata"][field];
        if !found.is_null() && !found.is_string() {
            return message(format!(
                "error validating \"{source}\": metadata.{field} must be a string, not {found}; quote numbers and words such as y, n, on and off"
            ));
        }
    }
    documents.push(Document {
        value,
        source: source.to_owned(),
    });
    Ok(())
}

/// Finds the API resource of each object and sets its namespace.
pub fn resolve(
    session: &CliSession,
    documents: Vec<Document>,
) -> BoxFuture<'_, Result<Vec<ManifestObject>>> {
    Box::pin(async move {
        let discovery = session.discovery().await?;
        documents
            .into_iter()
            .map(|document| {
                let api = discovery.by_kind(
                    text_at(&document.value, "/apiVersion"),
                    text_at(&document.value, "/kind"),
                );
                resolve_one(session, document, api)
            })
            .collect()
    })
}

pub(crate) fn resolve_one(
    session: &CliSession,
    document: Document,
    api: Option<&ApiResource>,
) -> Result<ManifestObject> {
    let Document { mut value, source } = document;
    let version = text_at(&value, "/apiVersion");
    let kind = text_at(&value, "/kind");
    let name = text_at(&value, "/metadata/name").to_owned();
    let namespace = text_at(&value, "/metadata/namespace").to_owned();
    let Some(api) = api.cloned() else {
        return message(format!(
            "resource mapping not found for name: \"{name}\" namespace: \"{namespace}\" from \"{source}\": no matches for kind \"{kind}\" in version \"{version}\"\nensure CRDs are installed first"
        ));
    };
    let namespace = effective_namespace(session, &api, &namespace)?;
    if !namespace.is_empty()
        && let Some(Value::Object(metadata)) = value.get_mut("metadata")
    {
        metadata.insert("namespace".to_owned(), Value::String(namespace.clone()));
    }
    let target = ObjectRef {
        resource: api.resource.clone(),
        key: ObjectKey::new(&*namespace, &*name),
    };
    Ok(ManifestObject {
        value,
        source,
        api,
        target,
    })
}

fn effective_namespace(session: &CliSession, api: &ApiResource, namespace: &str) -> Result<String> {
    match (api.resource.namespaced, namespace) {
        (false, _) => Ok(String::new()),
        (true, "") => Ok(session.namespace.clone()),
        (true, own) if session.namespace_given && own != session.namespace => message(format!(
            "the namespace from the provided object \"{own}\" does not match the namespace \"{}\". You must pass '--namespace={own}' to perform this operation.",
            session.namespace
        )),
        (true, own) => Ok(own.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_flattened() {
        let text = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Pod, metadata: {name: a}}\n- {apiVersion: v1, kind: Pod, metadata: {name: b}}\n---\napiVersion: v1\nkind: Service\nmetadata: {name: c}\n";
        let found = parse(text.as_bytes(), "f").expect("documents");
        let names: Vec<_> = found
            .iter()
            .map(|document| text_at(&document.value, "/metadata/name"))
            .collect();
        assert_eq!(names, ["a", "b", "c"]);
    }

    fn check(text: &str, expected: &str) {
        let error = parse(text.as_bytes(), "f.yaml").expect_err("an error");
        assert_eq!(
            error
                .lines()
                .join("\n")
                .split(": ")
                .take(4)
                .collect::<Vec<_>>()
                .join(": "),
            expected
        );
    }

    #[test]
    fn invalid_manifests_are_reported_with_their_file() {
        check(
            "a: 1\n",
            "error: error validating \"f.yaml\": error validating data: kind not set",
        );
        check(
            "kind: Pod\n",
            "error: error validating \"f.yaml\": error validating data: apiVersion not set",
        );
        check(
            "{apiVersion: v1, kind: Pod, metadata: {name: true}}",
            "error: error validating \"f.yaml\": metadata.name must be a string, not true; quote numbers and words such as y, n, on and off",
        );
        check(
            "- 1\n",
            "error: error parsing f.yaml: a document is not an object with apiVersion and kind",
        );
        let text = parse(b"kind: Pod\n\tx: 1\n", "f.yaml")
            .expect_err("a tab")
            .lines()
            .join("");
        assert!(
            text.starts_with("error: error parsing f.yaml: line 1, column 7: "),
            "{text}"
        );
    }
}
