//! ConfigMaps and Secrets of a pod: missing objects and keys, misspelled variables, and outdated values.

pub mod contents;

use std::sync::Arc;

use api_typed::object::Object as _;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, KeyToPath, Secret, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::subject::{PodContainer, Subject, duration, listed};
use crate::near_match;
use crate::view::Unreadable;

/// ConfigMap that a controller creates in each namespace, shortly after the namespace.
const ROOT_CA: &str = "kube-root-ca.crt";
/// Maximum number of words of a log that are compared with the names of variables.
const MAX_WORDS: usize = 16;

/// Use of a ConfigMap or Secret by a pod.
pub struct Reference<'a> {
    is_secret: bool,
    name: &'a str,
    /// Path of the name in the pod.
    field: String,
    /// Keys, each with its path in the pod. Empty if all keys are used.
    keys: Vec<(&'a str, String)>,
    is_optional: bool,
    /// Prefix of the variables of `envFrom`.
    prefix: &'a str,
    /// Name of the volume; empty for variables.
    volume: &'a str,
}

/// Object that a reference names.
enum Source {
    ConfigMap(Arc<ConfigMap>),
    Secret(Arc<Secret>),
}

pub fn variable_references<'a>(container: &PodContainer<'a>) -> Vec<Reference<'a>> {
    let spec = container.spec;
    let mut references = Vec::new();
    for (index, from) in spec.env_from.iter().flatten().enumerate() {
        let map = from
            .config_map_ref
            .as_ref()
            .map(|source| (false, "configMapRef", &source.name, source.optional));
        let secret = from
            .secret_ref
            .as_ref()
            .map(|source| (true, "secretRef", &source.name, source.optional));
        let Some((is_secret, kind, name, optional)) = map.or(secret) else {
            continue;
        };
        let field = container.field(&format!("envFrom[{index}].{kind}.name"));
        let prefix = from.prefix.as_deref().unwrap_or_default();
        references.push(Reference {
            prefix,
            ..Reference::new(is_secret, name, field, optional)
        });
    }
    for (index, variable) in spec.env.iter().flatten().enumerate() {
        let Some(from) = &variable.value_from else {
            continue;
        };
        let map = from.config_map_key_ref.as_ref().map(|selector| {
            (
                false,
                "configMapKeyRef",
                &selector.name,
                &selector.key,
                selector.optional,
            )
        });
        let secret = from.secret_key_ref.as_ref().map(|selector| {
            (
                true,
                "secretKeyRef",
                &selector.name,
                &selector.key,
                selector.optional,
            )
        });
        let Some((is_secret, kind, name, key, optional)) = map.or(secret) else {
            continue;
        };
        let path = container.field(&format!("env[{index}].valueFrom.{kind}"));
        let keys = vec![(key.as_str(), format!("{path}.key"))];
        references.push(Reference {
            keys,
            ..Reference::new(is_secret, name, format!("{path}.name"), optional)
        });
    }
    references
}

/// Returns the references of the volumes that a container mounts.
pub fn volume_references<'a>(subject: &Subject<'a>) -> Vec<Reference<'a>> {
    let spec = subject.spec;
    let containers = subject.containers();
    let is_mounted = |volume: &Volume| {
        containers
            .iter()
            .flat_map(|container| container.spec.volume_mounts.iter().flatten())
            .any(|mount| mount.name == volume.name)
    };
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .enumerate()
        .filter(|(_, volume)| is_mounted(volume));
    let references =
        volumes.flat_map(|(index, volume)| of_volume(volume, &format!("spec.volumes[{index}]")));
    references
        .filter(|reference| reference.name != ROOT_CA)
        .collect()
}

fn of_volume<'a>(volume: &'a Volume, path: &str) -> Vec<Reference<'a>> {
    let mut references = Vec::new();
    let mut add = |is_secret: bool,
                   field: String,
                   name: &'a str,
                   items: Option<&'a [KeyToPath]>,
                   optional: Option<bool>| {
        let source = field.rsplit_once('.').map_or("", |(source, _)| source);
        let items = items.unwrap_or_default().iter().enumerate();
        let keys = items
            .map(|(index, item)| (item.key.as_str(), format!("{source}.items[{index}].key")))
            .collect();
        references.push(Reference {
            keys,
            volume: &volume.name,
            ..Reference::new(is_secret, name, field, optional)
        });
    };
    if let Some(map) = &volume.config_map {
        add(
            false,
            format!("{path}.configMap.name"),
            &map.name,
            map.items.as_deref(),
            map.optional,
        );
    }
    if let Some(secret) = &volume.secret {
        let name = secret.secret_name.as_deref().unwrap_or_default();
        add(
            true,
            format!("{path}.secret.secretName"),
            name,
            secret.items.as_deref(),
            secret.optional,
        );
    }
    for (index, source) in volume
        .projected
        .iter()
        .flat_map(|projected| projected.sources.iter().flatten())
        .enumerate()
    {
        let path = format!("{path}.projected.sources[{index}]");
        if let Some(map) = &source.config_map {
            add(
                false,
                format!("{path}.configMap.name"),
                &map.name,
                map.items.as_deref(),
                map.optional,
            );
        }
        if let Some(secret) = &source.secret {
            add(
                true,
                format!("{path}.secret.name"),
                &secret.name,
                secret.items.as_deref(),
                secret.optional,
            );
        }
    }
    references
}

/// Returns the required objects and keys that do not exist. It fails only if it has found none and cannot read all.
pub fn missing(
    subject: &Subject<'_>,
    references: &[Reference<'_>],
) -> Result<Vec<Finding>, Unreadable> {
    let mut findings = Vec::new();
    let mut unreadable = None;
    for reference in references.iter().filter(|reference| !reference.is_optional) {
        match reference.read(subject) {
            Ok(source) => findings.extend(reference.missing(subject, source.as_ref())),
            Err(error) => unreadable = Some(error),
        }
    }
    match unreadable {
        Some(error) if findings.is_empty() => Err(error),
        _ => Ok(findings),
    }
}

/// Returns what has happened to the configuration of running containers since their start.
pub fn notices(subject: &Subject<'_>, containers: &[PodContainer<'_>]) -> Vec<Finding> {
    let volumes = volume_references(subject);
    let mut findings = Vec::<Finding>::new();
    for container in containers
        .iter()
        .filter(|container| !container.must_complete())
    {
        let Some(since) = container.running_since() else {
            continue;
        };
        let variables = variable_references(container);
        for reference in variables
            .iter()
            .chain(&volumes)
            .filter(|reference| reference.is_readable(subject))
        {
            let Ok(source) = reference.read(subject) else {
                continue;
            };
            let gone = if reference.is_optional {
                Vec::new()
            } else {
                reference.missing(subject, source.as_ref())
            };
            let finding = if gone.is_empty() {
                source.and_then(|source| outdated(container, reference, &source, since))
            } else {
                Some(
                    Finding::notice(
                        "ConfigGone",
                        subject.id(),
                        "runs, but could not start again",
                    )
                    .because(gone),
                )
            };
            let finding = finding.filter(|finding| !findings.contains(finding));
            findings.extend(finding);
        }
    }
    findings
}

fn outdated(
    container: &PodContainer<'_>,
    reference: &Reference<'_>,
    source: &Source,
    since: Timestamp,
) -> Option<Finding> {
    let subject = container.subject;
    let mut keys: Vec<&str> = reference.keys.iter().map(|(key, _)| *key).collect();
    let what = if reference.volume.is_empty() {
        "variables"
    } else {
        // The node updates all other mounts.
        let mounts = container
            .spec
            .volume_mounts
            .iter()
            .flatten()
            .filter(|mount| mount.name == reference.volume);
        let files: Vec<&str> = mounts
            .filter_map(|mount| mount.sub_path.as_deref())
            .filter(|sub_path| !sub_path.is_empty())
            .collect();
        files.first()?;
        if keys.is_empty() {
            keys = files;
        }
        "files with subPath"
    };
    let metadata = source.metadata();
    let changed = source
        .last_change(&keys)
        .filter(|changed| *changed > since)?;
    // A required object existed at the start, whatever the clocks of server and node say.
    let is_creation = metadata
        .creation_timestamp
        .as_ref()
        .is_some_and(|created| created.0 == changed);
    if is_creation && !reference.is_optional && changed.duration_since(since).as_secs() < 5 {
        return None;
    }
    let mut fix = Fix::guess("restart the pods, so that they get the new values");
    if let Some(restart) = subject.restart() {
        fix = fix
            .command(format!(
                "orlop rollout restart {}",
                restart.object.arguments()
            ))
            .write(restart);
    }
    let message = format!(
        "was changed {} ago, after the container started",
        duration(subject.age(changed))
    );
    let cause = Finding::notice("ChangedAfterStart", reference.id(subject), message).field("data");
    let message =
        format!("may have outdated {what} in its {container}, which only a restart updates");
    Some(
        Finding::notice("OutdatedConfig", subject.id(), message)
            .fix(fix)
            .because([cause]),
    )
}

/// Returns a hint about a Secret with variables of the container that was changed after its creation.
pub fn changed_secret(container: &PodContainer<'_>) -> Option<String> {
    let subject = container.subject;
    let references = variable_references(container);
    references.iter().filter(|reference| reference.is_secret && reference.is_readable(subject)).find_map(|reference| {
        let Ok(Some(source)) = reference.read(subject) else { return None };
        let keys: Vec<&str> = reference.keys.iter().map(|(key, _)| *key).collect();
        let created = source.metadata().creation_timestamp.as_ref()?.0;
        let changed = source.last_change(&keys).filter(|changed| *changed > created)?;

        let id = reference.id(subject);
        let age = duration(subject.age(changed));
        Some(format!("{id} was changed {age} ago; a server or repository may still expect the earlier value"))
    })
}

/// Returns a variable of the container that is almost one which its log names and which it lacks.
pub fn misspelled_variable(container: &PodContainer<'_>, lines: &[String]) -> Option<Finding> {
    let subject = container.subject;
    let words = lines.iter().rev().flat_map(|line| {
        line.split(|character: char| !character.is_ascii_alphanumeric() && character != '_')
    });
    let is_variable = |word: &&str| {
        word.len() >= 4
            && word.starts_with(|character: char| character.is_ascii_uppercase())
            && *word == word.to_uppercase()
    };
    let words: Vec<&str> = words.filter(is_variable).take(MAX_WORDS).collect();
    words.first()?;
    let references = variable_references(container);
    let sources = references
        .iter()
        .filter(|reference| reference.keys.is_empty());
    let sources: Vec<_> = sources
        .filter_map(|reference| Some((reference, reference.read(subject).ok()??)))
        .collect();
    let own = container.spec.env.as_deref().unwrap_or_default();
    let mut names: Vec<String> = own.iter().map(|variable| variable.name.clone()).collect();
    for (reference, source) in &sources {
        names.extend(
            source
                .keys(false)
                .into_iter()
                .map(|key| format!("{}{key}", reference.prefix)),
        );
    }
    let (wanted, found) = words
        .into_iter()
        .filter(|word| !names.iter().any(|name| name == word))
        .find_map(|word| {
            let found = near_match::closest(word, names.iter().map(String::as_str))?;
            // A name that merely contains the other is another variable.
            (near_match::distance(word, found)? <= 2).then_some((word, found))
        })?;
    let mut fix = Fix::guess(format!("provide the value of {found} as {wanted}"));
    let message = format!("sets {found}, but the log names {wanted}");
    if let Some(index) = own.iter().position(|variable| variable.name == found) {
        let field = container.field(&format!("env[{index}].name"));
        let finding = container.broken("MisspelledVariable", &message);
        return Some(finding.fix(subject.set(fix, &field, wanted)).field(field));
    }
    let (reference, source, key) = sources.iter().find_map(|(reference, source)| {
        let key = found
            .strip_prefix(reference.prefix)
            .filter(|key| source.keys(false).contains(key))?;
        Some((reference, source, key))
    })?;
    if let (Source::ConfigMap(map), Some(new)) = (source, wanted.strip_prefix(reference.prefix)) {
        let value = map.data.as_ref()?.get(key)?;
        fix = fix.set(reference.id(subject), format!("data.{new}"), value.as_str());
        fix.writes.extend(subject.restart());
    }
    Some(
        Finding::broken("MisspelledVariable", reference.id(subject), message)
            .field(format!("data.{key}"))
            .fix(fix),
    )
}

/// Returns the object, the key and the value of each variable that a container takes from a readable ConfigMap.
pub fn variable_values(container: &PodContainer<'_>) -> Vec<(ObjectId, String, String)> {
    let subject = container.subject;
    let mut values = Vec::new();
    for reference in variable_references(container)
        .iter()
        .filter(|reference| !reference.is_secret && reference.is_readable(subject))
    {
        let Ok(Some(Source::ConfigMap(map))) = reference.read(subject) else {
            continue;
        };
        for (key, value) in map.data.iter().flatten() {
            if reference.keys.is_empty()
                || reference.keys.iter().any(|(used, _)| *used == key.as_str())
            {
                values.push((reference.id(subject), key.clone(), value.clone()));
            }
        }
    }
    values
}

// === impl Reference ===

impl<'a> Reference<'a> {
    fn new(is_secret: bool, name: &'a str, field: String, optional: Option<bool>) -> Self {
        let is_optional = optional == Some(true);
        Self {
            is_secret,
            name,
            field,
            keys: Vec::new(),
            is_optional,
            prefix: "",
            volume: "",
        }
    }

    fn id(&self, subject: &Subject<'_>) -> ObjectId {
        let kind = if self.is_secret {
            "Secret"
        } else {
            "ConfigMap"
        };
        ObjectId::new("", kind, subject.pod.namespace(), self.name)
    }

    fn is_readable(&self, subject: &Subject<'_>) -> bool {
        let resource = if self.is_secret {
            "secrets"
        } else {
            "configmaps"
        };
        subject.may_get(resource, subject.pod.namespace(), self.name)
    }

    fn read(&self, subject: &Subject<'_>) -> Result<Option<Source>, Unreadable> {
        let cx = subject.cx;
        let namespace = subject.pod.namespace();
        Ok(if self.is_secret {
            cx.get::<Secret>(namespace, self.name)?.map(Source::Secret)
        } else {
            cx.get::<ConfigMap>(namespace, self.name)?
                .map(Source::ConfigMap)
        })
    }

    fn missing(&self, subject: &Subject<'_>, source: Option<&Source>) -> Vec<Finding> {
        let id = self.id(subject);
        let Some(source) = source else {
            let mut finding = Finding::broken("NotFound", id.clone(), "does not exist")
                .evidence(format!("the pod names it in {}", self.field));
            finding.evidence.extend(subject.cx.namesakes(&id));
            if let Some(similar) = subject.cx.similar_name(&id) {
                let fix = Fix::guess(format!(
                    "use the {} {similar}, which has a similar name",
                    id.kind
                ));
                finding = finding.fix(subject.set(fix, &self.field, similar));
            }
            return vec![finding.advice(format!("create {id} in the namespace {}", id.namespace))];
        };
        if self.keys.is_empty() {
            return Vec::new();
        }
        let keys = source.keys(!self.volume.is_empty());
        let missing =
            self.keys
                .iter()
                .filter(|(key, _)| !keys.contains(key))
                .map(|(key, field)| {
                    let known = if keys.is_empty() {
                        "it has no keys".to_owned()
                    } else {
                        format!("its keys: {}", listed(&keys))
                    };
                    let finding =
                        Finding::broken("KeyNotFound", id.clone(), format!("has no key {key}"))
                            .evidence(format!("the pod names it in {field}"))
                            .evidence(known);
                    match near_match::closest(key, keys.iter().copied()) {
                        Some(similar) => finding.fix(subject.set(
                            Fix::guess(format!("use the key {similar}")),
                            field,
                            similar,
                        )),
                        None => finding.advice(format!("add the key {key} to {id}")),
                    }
                });
        missing.collect()
    }
}

// === impl Source ===

impl Source {
    fn metadata(&self) -> &ObjectMeta {
        match self {
            Self::ConfigMap(map) => &map.metadata,
            Self::Secret(secret) => &secret.metadata,
        }
    }

    /// Returns the time of the last write of one of the keys; of any key if there are none.
    fn last_change(&self, keys: &[&str]) -> Option<Timestamp> {
        // Each manager has the time of its last change, which can also have been one of another of its fields.
        let changes = self
            .metadata()
            .managed_fields
            .iter()
            .flatten()
            .filter_map(|entry| {
                let data = entry.fields_v1.as_ref()?.0.get("f:data")?;
                let is_used = keys.is_empty()
                    || keys
                        .iter()
                        .any(|key| data.get(format!("f:{key}")).is_some());
                if !is_used {
                    return None;
                }
                entry.time.as_ref().map(|time| time.0)
            });
        changes.max()
    }

    /// Returns the keys. Only volumes can use the binary data of a ConfigMap.
    fn keys(&self, for_volume: bool) -> Vec<&str> {
        let keys: Vec<&String> = match self {
            Self::ConfigMap(map) => {
                let mut keys: Vec<&String> = map.data.iter().flat_map(|data| data.keys()).collect();
                if for_volume && let Some(binary_data) = &map.binary_data {
                    keys.extend(binary_data.keys());
                }
                keys
            }
            Self::Secret(secret) => secret.data.iter().flat_map(|data| data.keys()).collect(),
        };
        keys.into_iter().map(String::as_str).collect()
    }
}
