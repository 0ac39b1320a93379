//! Builds the environment of a container from its spec, ConfigMaps, Secrets, files, the downward
//! API and Services.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvVarSource, FileKeySelector, Pod, Secret, Service,
};

use crate::fieldpath::{self, FieldContext};
use crate::{env_file, pod};

/// ConfigMaps, Secrets and files used by a container's environment, by name. `None` means that it
/// does not exist.
#[derive(Clone, Debug, Default)]
pub struct EnvSources {
    /// ConfigMaps of the pod's namespace.
    pub config_maps: BTreeMap<String, Option<std::sync::Arc<ConfigMap>>>,
    /// Secrets of the pod's namespace.
    pub secrets: BTreeMap<String, Option<std::sync::Arc<Secret>>>,
    /// Content of files, by volume name and path.
    pub files: BTreeMap<(String, String), Option<Vec<u8>>>,
}

/// Error while building the environment. Shown as `CreateContainerConfigError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvError {
    /// A required object does not exist.
    #[error("{kind} \"{name}\" not found")]
    NotFound {
        /// `configmap` or `secret`.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
    /// A required key does not exist.
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    NoKey {
        /// Name of the key.
        key: String,
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        /// Namespace of the object.
        namespace: String,
        /// Name of the object.
        name: String,
    },
    /// A file has no valid value for a required key.
    #[error("cannot get the key {key:?} from the file {path:?} of volume {volume:?}: {problem}")]
    File {
        /// Name of the key.
        key: String,
        /// Path in the volume.
        path: String,
        /// Name of the volume.
        volume: String,
        /// Reason.
        problem: String,
    },
    /// Invalid field reference.
    #[error(transparent)]
    Field(#[from] fieldpath::FieldPathError),
}

/// Returns the names of the ConfigMaps and Secrets that a container's environment uses.
pub fn referenced_objects(container: &Container) -> (Vec<&str>, Vec<&str>) {
    let mut maps = Vec::new();
    let mut secrets = Vec::new();
    for from in container.env_from.iter().flatten() {
        if let Some(reference) = &from.config_map_ref {
            maps.push(reference.name.as_str());
        }
        if let Some(reference) = &from.secret_ref {
            secrets.push(reference.name.as_str());
        }
    }

    for variable in container.env.iter().flatten() {
        let Some(source) = &variable.value_from else {
            continue;
        };
        if let Some(reference) = &source.config_map_key_ref {
            maps.push(reference.name.as_str());
        }
        if let Some(reference) = &source.secret_key_ref {
            secrets.push(reference.name.as_str());
        }
    }
    (maps, secrets)
}

/// Returns the references of a container's environment to files.
pub fn referenced_files(container: &Container) -> impl Iterator<Item = &FileKeySelector> {
    container
        .env
        .iter()
        .flatten()
        .filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref())
}

/// Returns all environment variables in order. Later definitions override earlier ones with the
/// same name.
///
/// # Errors
/// If a required object, key or field is missing.
pub fn container_env(
    context: &FieldContext<'_>,
    container: &Container,
    sources: &EnvSources,
    services: &BTreeMap<String, String>,
) -> Result<Vec<(String, OsString)>, EnvError> {
    let mut variables: BTreeMap<String, OsString> = services
        .iter()
        .map(|(name, value)| (name.clone(), value.into()))
        .collect();

    let mut definition_order = Vec::new();
    for (name, value) in env_from_variables(container, sources)? {
        definition_order.push(name.clone());
        variables.insert(name, value);
    }
    for var in container.env.iter().flatten() {
        let value = match (&var.value, &var.value_from) {
            (Some(value), _) => Some(expand(value, |name| variables.get(name).cloned())),
            (None, Some(source)) => value_from(context, container, source, sources)?,
            (None, None) => Some(OsString::new()),
        };
        if let Some(value) = value {
            definition_order.push(var.name.clone());
            variables.insert(var.name.clone(), value);
        }
    }

    // The variables of Services come first, then the others in the order of their first definition.
    let ordered: Vec<_> = definition_order
        .into_iter()
        .filter_map(|name| variables.remove_entry(&name))
        .collect();
    Ok(variables.into_iter().chain(ordered).collect())
}

/// Returns the variables of `envFrom`.
fn env_from_variables(
    container: &Container,
    sources: &EnvSources,
) -> Result<Vec<(String, OsString)>, EnvError> {
    let mut variables = Vec::new();
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        if let Some(reference) = &from.config_map_ref {
            let map = find_object(
                &sources.config_maps,
                "configmap",
                &reference.name,
                reference.optional,
            )?;
            for (key, value) in map.and_then(|map| map.data.as_ref()).into_iter().flatten() {
                variables.push((format!("{prefix}{key}"), OsString::from(value)));
            }
        }

        if let Some(reference) = &from.secret_ref {
            let secret = find_object(
                &sources.secrets,
                "secret",
                &reference.name,
                reference.optional,
            )?;
            for (key, value) in secret
                .and_then(|secret| secret.data.as_ref())
                .into_iter()
                .flatten()
            {
                variables.push((
                    format!("{prefix}{key}"),
                    OsString::from_vec(value.0.clone()),
                ));
            }
        }
    }
    Ok(variables)
}

/// Resolves `valueFrom`. Returns `None` if an optional object or key is missing.
fn value_from(
    context: &FieldContext<'_>,
    container: &Container,
    source: &EnvVarSource,
    sources: &EnvSources,
) -> Result<Option<OsString>, EnvError> {
    if let Some(field) = &source.field_ref {
        let value = fieldpath::field_value(context, &field.field_path)?;
        return Ok(Some(value.into()));
    }
    if let Some(reference) = &source.resource_field_ref {
        let value = fieldpath::resource_field_value(context, Some(container), reference)?;
        return Ok(Some(value.into()));
    }
    if let Some(reference) = &source.file_key_ref {
        return value_from_file(reference, sources);
    }

    let no_key = |kind: &'static str, name: &str, key: &str| {
        let namespace = context.pod.namespace().to_owned();
        EnvError::NoKey {
            key: key.to_owned(),
            kind,
            namespace,
            name: name.to_owned(),
        }
    };
    if let Some(reference) = &source.config_map_key_ref {
        let map = find_object(
            &sources.config_maps,
            "configmap",
            &reference.name,
            reference.optional,
        )?;
        return match map.and_then(|map| map.data.as_ref()?.get(&reference.key)) {
            None if reference.optional != Some(true) => {
                Err(no_key("ConfigMap", &reference.name, &reference.key))
            }
            value => Ok(value.map(OsString::from)),
        };
    }

    if let Some(reference) = &source.secret_key_ref {
        let secret = find_object(
            &sources.secrets,
            "secret",
            &reference.name,
            reference.optional,
        )?;
        return match secret.and_then(|secret| secret.data.as_ref()?.get(&reference.key)) {
            None if reference.optional != Some(true) => {
                Err(no_key("Secret", &reference.name, &reference.key))
            }
            value => Ok(value.map(|value| OsString::from_vec(value.0.clone()))),
        };
    }
    Ok(Some(OsString::new()))
}

/// Returns a ConfigMap or a Secret. `None` if it is optional and does not exist.
fn find_object<'a, T>(
    objects: &'a BTreeMap<String, Option<std::sync::Arc<T>>>,
    kind: &'static str,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<&'a T>, EnvError> {
    match objects.get(name).and_then(Option::as_deref) {
        None if optional != Some(true) => Err(EnvError::NotFound {
            kind,
            name: name.to_owned(),
        }),
        object => Ok(object),
    }
}

fn value_from_file(
    reference: &FileKeySelector,
    sources: &EnvSources,
) -> Result<Option<OsString>, EnvError> {
    let FileKeySelector {
        key,
        optional,
        path,
        volume_name: volume,
    } = reference;
    let error = |problem: String| EnvError::File {
        key: key.clone(),
        path: path.clone(),
        volume: volume.clone(),
        problem,
    };

    let file = sources
        .files
        .get(&(volume.clone(), path.clone()))
        .and_then(Option::as_ref);
    let value = env_file::find(file.map(Vec::as_slice).unwrap_or_default(), key);
    match value.map_err(|cause| error(cause.to_string()))? {
        Some(value) => Ok(Some(OsString::from_vec(value.to_vec()))),
        None if *optional == Some(true) => Ok(None),
        None if file.is_none() => Err(error("file not found".to_owned())),
        None => Err(error("key not found".to_owned())),
    }
}

/// Sorted names of the variables that a text needs, but that are unknown or empty.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("missing value for {}", .0.join(", "))]
pub struct MissingVariables(pub Vec<String>);

/// Like [`expand`], but each variable must have a value.
///
/// # Errors
/// With the names of the variables that are unknown or empty.
pub fn expand_required(
    text: &str,
    lookup: impl Fn(&str) -> Option<OsString>,
) -> Result<OsString, MissingVariables> {
    let missing = std::cell::RefCell::new(std::collections::BTreeSet::new());
    let expanded = expand(text, |name| {
        let value = lookup(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.borrow_mut().insert(name.to_owned());
        }
        value
    });

    let missing: Vec<_> = missing.into_inner().into_iter().collect();
    if missing.is_empty() {
        Ok(expanded)
    } else {
        Err(MissingVariables(missing))
    }
}

/// Replaces `$(NAME)` by its value from `lookup`, and `$$` by `$`. Unknown names stay unchanged.
pub fn expand(text: &str, lookup: impl Fn(&str) -> Option<OsString>) -> OsString {
    let mut out = OsString::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(remainder) = rest.strip_prefix('$') {
            out.push("$");
            rest = remainder;
        } else if let Some((name, remainder)) = rest
            .strip_prefix('(')
            .and_then(|remainder| remainder.split_once(')'))
        {
            match lookup(name) {
                Some(value) => out.push(&value),
                None => {
                    out.push("$(");
                    out.push(name);
                    out.push(")");
                }
            }
            rest = remainder;
        } else {
            out.push("$");
        }
    }
    out.push(rest);
    out
}

/// Returns the service environment variables (`*_SERVICE_HOST` …) of a pod: for the `kubernetes`
/// service, and with `enableServiceLinks` for all services of its namespace.
pub fn service_env_vars<'a>(
    pod: &Pod,
    services: impl Iterator<Item = &'a Service>,
) -> BTreeMap<String, String> {
    let enables_service_links = pod::spec(pod).enable_service_links.unwrap_or(true);
    let mut variables = BTreeMap::new();
    for service in services {
        let name = service.name();
        let namespace = service.namespace();
        let is_kubernetes_service = namespace == "default" && name == "kubernetes";
        let is_linked = enables_service_links && namespace == pod.namespace();
        if !is_kubernetes_service && !is_linked {
            continue;
        }
        let Some(spec) = &service.spec else { continue };
        let Some(ip) = spec
            .cluster_ip
            .as_deref()
            .filter(|ip| !ip.is_empty() && *ip != "None")
        else {
            continue;
        };

        let prefix = name.to_uppercase().replace('-', "_");
        let host = if ip.contains(':') {
            format!("[{ip}]")
        } else {
            ip.to_owned()
        };
        variables.insert(format!("{prefix}_SERVICE_HOST"), ip.to_owned());

        for (index, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let number = port.port;
            let lower_protocol = protocol.to_lowercase();
            if index == 0 {
                variables.insert(format!("{prefix}_SERVICE_PORT"), number.to_string());
                variables.insert(
                    format!("{prefix}_PORT"),
                    format!("{lower_protocol}://{host}:{number}"),
                );
            }
            if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                let port_name = port_name.to_uppercase().replace('-', "_");
                variables.insert(
                    format!("{prefix}_SERVICE_PORT_{port_name}"),
                    number.to_string(),
                );
            }

            // These variables have the form of Docker's links, such as `DB_PORT_5432_TCP_ADDR`.
            let base = format!("{prefix}_PORT_{number}_{}", protocol.to_uppercase());
            variables.insert(base.clone(), format!("{lower_protocol}://{host}:{number}"));
            variables.insert(format!("{base}_PROTO"), lower_protocol);
            variables.insert(format!("{base}_PORT"), number.to_string());
            variables.insert(format!("{base}_ADDR"), ip.to_owned());
        }
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_variable_references() {
        let check = |text: &str, expected: &str| {
            let lookup = |name: &str| (name == "A").then(|| "1".into());
            assert_eq!(expand(text, lookup), expected);
        };
        check("$(A)-$(B)-$$(A)-$A-$", "1-$(B)-$(A)-$A-$");
        check("$(A", "$(A");
        check("$$$(A)", "$1");
    }

    #[test]
    fn missing_file_or_key_is_an_error_unless_it_is_optional() {
        let files = [(("v".to_owned(), "env".to_owned()), Some(b"A='1'".to_vec()))].into();
        let sources = EnvSources {
            files,
            ..EnvSources::default()
        };
        let get = |path: &str, key: &str, optional| {
            let reference = FileKeySelector {
                key: key.into(),
                optional,
                path: path.into(),
                volume_name: "v".into(),
            };
            value_from_file(&reference, &sources).ok()
        };
        assert_eq!(get("env", "A", None), Some(Some("1".into())));
        for (path, key) in [("env", "B"), ("other", "A")] {
            assert_eq!(
                (get(path, key, None), get(path, key, Some(true))),
                (None, Some(None))
            );
        }
    }

    #[test]
    fn bytes_of_secrets_stay_unchanged() {
        use serde_json::{from_value, json};
        let secret = from_value(json!({"data": {"A": "Yf8="}})).unwrap();
        let sources = EnvSources {
            secrets: [("s".to_owned(), Some(secret))].into(),
            ..EnvSources::default()
        };
        let container = json!({"name": "c", "envFrom": [{"secretRef": {"name": "s"}}], "env": [
            {"name": "B", "valueFrom": {"secretKeyRef": {"name": "s", "key": "A"}}}, {"name": "C", "value": "$(B)"},
        ]});
        let context = FieldContext {
            pod: &Pod::default(),
            pod_ips: &[],
            host_ips: &[],
            node_name: "",
            node_cpu_milli: 0,
            node_memory: 0,
            node_disk: 0,
        };
        let env = container_env(
            &context,
            &from_value(container).unwrap(),
            &sources,
            &BTreeMap::new(),
        )
        .unwrap();
        assert_eq!(
            env,
            ["A", "B", "C"].map(|name| (name.to_owned(), OsString::from_vec(vec![0x61, 0xff])))
        );
    }
}
