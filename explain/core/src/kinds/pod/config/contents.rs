//! What ConfigMaps and Secrets provide to a container: the names of files and variables.

use api_typed::object::Object as _;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{KeyToPath, Volume};

use super::{Reference, of_volume, variable_references, variable_values, volume_references};
use crate::kinds::pod::subject::{PodContainer, Subject};

/// Starts of JSON objects and of PEM in base64.
const ENCODED_STARTS: [&str; 3] = ["eyJ", "ewo", "LS0tLS1CRUdJTi"];

/// Contents of a volume that is made from API objects.
#[derive(Default)]
pub struct Files {
    /// Objects, as in `configmap/settings`.
    pub sources: Vec<String>,
    /// Paths of the files in the volume.
    pub names: Vec<String>,
    /// Keys that `items` leaves out or renames.
    pub unlisted: Vec<String>,
    /// Objects that do not exist.
    pub absent: Vec<String>,
    /// Whether the pod declares that an object or a key may be missing.
    pub is_optional: bool,
}

/// Variable from `envFrom`.
pub struct Imported {
    pub name: String,
    pub key: String,
    /// Path of the item of `envFrom` in the pod.
    pub field: String,
}

impl Files {
    /// Whether the volume has a file or a directory at a relative path.
    pub fn has(&self, path: &str) -> bool {
        let path = path.trim_start_matches("./").trim_end_matches('/');
        let directory = format!("{path}/");
        ["", "."].contains(&path)
            || self
                .names
                .iter()
                .any(|name| name == path || name.starts_with(&directory))
    }
}

/// Returns the contents of a volume; `None` if they are not completely known to the caller.
pub fn files(subject: &Subject<'_>, volume: &Volume) -> Option<Files> {
    let references = of_volume(volume, "");
    references.first()?;
    let mut files = Files::default();
    let mut items: Vec<&KeyToPath> = Vec::new();
    items.extend(
        volume
            .config_map
            .iter()
            .flat_map(|config_map| config_map.items.iter().flatten()),
    );
    items.extend(
        volume
            .secret
            .iter()
            .flat_map(|secret| secret.items.iter().flatten()),
    );
    for source in volume
        .projected
        .iter()
        .flat_map(|projected| projected.sources.iter().flatten())
    {
        if source.config_map.is_none() && source.secret.is_none() {
            return None;
        }
        items.extend(
            source
                .config_map
                .iter()
                .flat_map(|config_map| config_map.items.iter().flatten()),
        );
        items.extend(
            source
                .secret
                .iter()
                .flat_map(|secret| secret.items.iter().flatten()),
        );
    }
    for reference in &references {
        if !reference.is_readable(subject) {
            return None;
        }
        let id = reference.id(subject).to_string();
        files.sources.push(id.clone());
        files.is_optional |= reference.is_optional;
        let Some(source) = reference.read(subject).ok()? else {
            files.absent.push(id);
            continue;
        };
        for key in source.keys(true) {
            if reference.keys.is_empty() {
                files.names.push(key.to_owned());
                continue;
            }
            let paths: Vec<String> = items
                .iter()
                .filter(|item| item.key == key)
                .map(|item| item.path.clone())
                .collect();
            if !paths.iter().any(|path| path == key) {
                files.unlisted.push(key.to_owned());
            }
            files.names.extend(paths);
        }
    }
    Some(files)
}

/// Returns the variables from `envFrom`; `None` if the caller may not read all their objects.
pub fn imported(container: &PodContainer<'_>) -> Option<Vec<Imported>> {
    let mut variables = Vec::new();
    for reference in variable_references(container)
        .iter()
        .filter(|reference| reference.keys.is_empty())
    {
        if !reference.is_readable(container.subject) {
            return None;
        }
        let Some(source) = reference.read(container.subject).ok()? else {
            continue;
        };
        let field = reference.field.rsplitn(3, '.').last().unwrap_or_default();
        for key in source.keys(false) {
            let name = format!("{}{key}", reference.prefix);
            variables.push(Imported {
                name,
                key: key.to_owned(),
                field: field.to_owned(),
            });
        }
    }
    Some(variables)
}

/// Returns the missing objects and keys of the optional references below a field of the container.
pub fn absent(container: &PodContainer<'_>, field: &str) -> Vec<Finding> {
    let subject = container.subject;
    let field = container.field(field);
    let mut findings = Vec::new();
    for reference in variable_references(container) {
        if reference.is_optional
            && reference.field.starts_with(&field)
            && reference.is_readable(subject)
        {
            let Ok(source) = reference.read(subject) else {
                continue;
            };
            findings.extend(reference.missing(subject, source.as_ref()));
        }
    }
    findings
}

/// Returns a key of a Secret that is used as a variable, and whose only line ends with a line break.
pub fn line_break(container: &PodContainer<'_>) -> Option<Finding> {
    let mut values = secret_values(container.subject, &variable_references(container)).into_iter();
    let (id, key, _) = values.find(|(.., value)| {
        value
            .strip_suffix('\n')
            .is_some_and(|line| !line.contains('\n'))
    })?;

    let message = format!("has a newline at the end of {key}, which becomes part of the variable");
    let finding = Finding::broken("TrailingNewline", id, message);
    let fix = Fix::guess("store the value without the line break (echo -n), and restart the pods");
    Some(finding.field(format!("data[{key}]")).fix(fix))
}

/// Returns a key of a Secret that an error names, and whose decoded value is JSON or PEM in base64.
pub fn encoded_twice(container: &PodContainer<'_>, line: &str) -> Option<Finding> {
    let mut references = variable_references(container);
    references.extend(volume_references(container.subject));

    // A JWT has the same start, but also dots.
    let is_encoded = |value: &str| {
        ENCODED_STARTS.iter().any(|start| value.starts_with(*start))
            && value
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "+/=\n".contains(character))
    };
    let mut values = secret_values(container.subject, &references).into_iter();
    let (id, key, _) =
        values.find(|(_, key, value)| line.contains(key.as_str()) && is_encoded(value))?;

    let message = format!("has a value in {key} that is encoded twice, so the program gets base64");
    let fix = Fix::guess(
        "put the plain text into stringData, or its base64 into data, and restart the pods",
    );
    Some(
        Finding::broken("EncodedTwice", id, message)
            .field(format!("data[{key}]"))
            .fix(fix),
    )
}

/// Returns a key whose value is an env file that sets the variable `name`.
pub fn env_file(container: &PodContainer<'_>, name: &str) -> Option<Finding> {
    let mut values = variable_values(container);
    values.extend(secret_values(
        container.subject,
        &variable_references(container),
    ));

    let start = format!("{name}=");
    let sets_name = |line: &str| {
        line.trim_start_matches("export ")
            .starts_with(start.as_str())
    };
    let (id, key, _) = values
        .into_iter()
        .find(|(.., value)| value.lines().any(sets_name))?;

    let message =
        format!("has {name} only as a line in the value of {key}: the whole file is one variable");
    let fix =
        Fix::guess("create it with --from-env-file instead of --from-file, and restart the pods");
    Some(
        Finding::broken("EnvFileAsKey", id, message)
            .field(format!("data[{key}]"))
            .fix(fix),
    )
}

/// Returns the object, the key and the value of each used key of the readable Secrets. The values must not be shown.
fn secret_values(
    subject: &Subject<'_>,
    references: &[Reference<'_>],
) -> Vec<(ObjectId, String, String)> {
    let mut values = Vec::new();
    for reference in references
        .iter()
        .filter(|reference| reference.is_secret && reference.is_readable(subject))
    {
        let secret = subject
            .cx
            .secret_with_values(subject.pod.namespace(), reference.name);
        let Ok(Some(secret)) = secret else { continue };

        for (key, value) in secret.data.into_iter().flatten() {
            if reference.keys.is_empty()
                || reference.keys.iter().any(|(used, _)| *used == key.as_str())
            {
                values.push((
                    reference.id(subject),
                    key,
                    String::from_utf8_lossy(&value.0).into_owned(),
                ));
            }
        }
    }
    values
}
