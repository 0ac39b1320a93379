//! Files of configMap, secret, downwardAPI and projected volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret};

use crate::fieldpath::{self, FieldContext};
use crate::pod;

/// Files of a volume by their relative path.
pub type VolumePayload = BTreeMap<String, FileProjection>;

/// File of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileProjection {
    /// Content.
    pub content: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// Owner (uid). `None` means root.
    pub owner: Option<u32>,
}

/// Returns permission bits and owner of a service account token, pod certificate or trust bundle.
/// The owner is `user`, or else the user of all containers if they have the same. The mode is 0600
/// if there is an owner or the pod has an `fsGroup`, and otherwise `default_mode`.
pub fn credential_permissions(
    pod: &Pod,
    default_mode: u32,
    user: Option<i64>,
) -> (u32, Option<u32>) {
    let owner = user
        .or_else(|| common_user(pod))
        .and_then(|user| u32::try_from(user).ok());
    let context = pod::spec(pod).security_context.as_ref();
    let has_fs_group = context.is_some_and(|context| context.fs_group.is_some());

    let mode = if owner.is_some() || has_fs_group {
        0o600
    } else {
        default_mode
    };
    (mode, owner)
}

/// Returns the `runAsUser` of the pod's containers, if it is the same for all of them.
fn common_user(pod: &Pod) -> Option<i64> {
    let spec = pod::spec(pod);
    let context = spec.security_context.as_ref();
    let default_user = context.and_then(|context| context.run_as_user);
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let mut users = containers.map(|container| {
        let context = container.security_context.as_ref();
        context
            .and_then(|context| context.run_as_user)
            .or(default_user)
    });

    let first_user = users.next()?;
    if users.all(|user| user == first_user) {
        first_user
    } else {
        None
    }
}

/// Error while building the files of a volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumePayloadError {
    /// The object does not exist.
    #[error("{kind} \"{name}\" not found")]
    NotFound {
        /// `configmap` or `secret`.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
    /// The object has no such key.
    #[error("references non-existent {kind} key: {key}")]
    NoKey {
        /// `config` or `secret`.
        kind: &'static str,
        /// Name of the key.
        key: String,
    },
    /// The path points outside the volume.
    #[error("invalid path {0:?}: must be relative and not contain '..'")]
    Path(String),
    /// Invalid field reference.
    #[error(transparent)]
    Field(#[from] fieldpath::FieldPathError),
}

/// Returns the files of a ConfigMap volume.
///
/// # Errors
/// If the object or a requested key does not exist and `optional` is false.
pub fn config_map(
    name: &str,
    object: Option<&ConfigMap>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    mode: u32,
) -> Result<VolumePayload, VolumePayloadError> {
    let Some(object) = object else {
        return missing_object("configmap", name, optional);
    };

    let text = object
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.as_bytes()));
    let binary = object
        .binary_data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.0.as_slice()));
    select_keys(
        "config",
        &text.chain(binary).collect(),
        items,
        optional,
        mode,
    )
}

/// Returns the files of a Secret volume.
///
/// # Errors
/// If the object or a requested key does not exist and `optional` is false.
pub fn secret(
    name: &str,
    object: Option<&Secret>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    mode: u32,
) -> Result<VolumePayload, VolumePayloadError> {
    let Some(object) = object else {
        return missing_object("secret", name, optional);
    };

    let data = object
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.0.as_slice()));
    select_keys("secret", &data.collect(), items, optional, mode)
}

fn missing_object(
    kind: &'static str,
    name: &str,
    optional: bool,
) -> Result<VolumePayload, VolumePayloadError> {
    if optional {
        Ok(VolumePayload::new())
    } else {
        Err(VolumePayloadError::NotFound {
            kind,
            name: name.to_owned(),
        })
    }
}

/// Returns a file for each of the `items`, or for each key of `data` if there are no items.
fn select_keys(
    kind: &'static str,
    data: &BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    optional: bool,
    mode: u32,
) -> Result<VolumePayload, VolumePayloadError> {
    let mut files = VolumePayload::new();
    let items = items.unwrap_or_default();
    if items.is_empty() {
        for (&key, value) in data {
            let file = FileProjection {
                content: value.to_vec(),
                mode,
                owner: None,
            };
            files.insert(key.to_owned(), file);
        }
        return Ok(files);
    }

    for item in items {
        let Some(value) = data.get(item.key.as_str()) else {
            if optional {
                continue;
            }
            return Err(VolumePayloadError::NoKey {
                kind,
                key: item.key.clone(),
            });
        };

        let item_mode = item.mode.and_then(|mode| u32::try_from(mode).ok());
        let file = FileProjection {
            content: value.to_vec(),
            mode: item_mode.unwrap_or(mode),
            owner: item.user.and_then(|user| u32::try_from(user).ok()),
        };
        files.insert(validate_path(&item.path)?, file);
    }
    Ok(files)
}

/// Returns the files of a downwardAPI volume.
///
/// # Errors
/// If a field does not exist.
pub fn downward_api(
    context: &FieldContext<'_>,
    items: &[DownwardAPIVolumeFile],
    mode: u32,
) -> Result<VolumePayload, VolumePayloadError> {
    let mut files = VolumePayload::new();
    for item in items {
        let value = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => fieldpath::field_value(context, &field.field_path)?,
            (None, Some(resource)) => fieldpath::resource_field_value(context, None, resource)?,
            (None, None) => String::new(),
        };

        let mode = item
            .mode
            .and_then(|mode| u32::try_from(mode).ok())
            .unwrap_or(mode);
        let owner = item.user.and_then(|user| u32::try_from(user).ok());
        files.insert(
            validate_path(&item.path)?,
            FileProjection {
                content: value.into_bytes(),
                mode,
                owner,
            },
        );
    }
    Ok(files)
}

/// Sets the owner of all files that have none, from `defaultUser`.
pub fn set_default_owner(files: &mut VolumePayload, default_user: Option<i64>) {
    let owner = default_user.and_then(|user| u32::try_from(user).ok());
    for file in files.values_mut() {
        file.owner = file.owner.or(owner);
    }
}

/// Returns the path if it stays within its volume.
///
/// # Errors
/// If the path is absolute, starts with `..`, or has a component that is empty, `.` or `..`.
pub fn validate_path(path: &str) -> Result<String, VolumePayloadError> {
    let invalid = path.is_empty()
        || path.starts_with('/')
        // Names such as `..data` are reserved for the atomic update of the files.
        || path.starts_with("..")
        || path.split('/').any(|part| matches!(part, ".." | "." | ""));
    if invalid {
        Err(VolumePayloadError::Path(path.to_owned()))
    } else {
        Ok(path.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_owner_is_that_of_the_item_or_the_default() {
        let map: ConfigMap =
            serde_json::from_str(r#"{"data":{"a":"1","b":"2"}}"#).expect("a ConfigMap");
        let items = r#"[{"key":"a","path":"a","user":5},{"key":"b","path":"b"}]"#;
        let items: Vec<KeyToPath> = serde_json::from_str(items).expect("items");
        let mut files = config_map("m", Some(&map), Some(&items), false, 0o644).expect("files");
        set_default_owner(&mut files, Some(7));
        assert_eq!((files["a"].owner, files["b"].owner), (Some(5), Some(7)));
    }

    #[test]
    fn token_permissions_follow_user_and_fs_group() {
        let check = |spec: &str, expected| {
            let pod: Pod = serde_json::from_str(&format!(r#"{{"spec":{spec}}}"#)).expect("a pod");
            assert_eq!(
                credential_permissions(&pod, 0o644, None),
                expected,
                "{spec}"
            );
            assert_eq!(
                credential_permissions(&pod, 0o644, Some(9)),
                (0o600, Some(9)),
                "{spec}"
            );
        };
        check(r#"{"containers":[{"name":"a"}]}"#, (0o644, None));
        check(
            r#"{"securityContext":{"fsGroup":7},"containers":[{"name":"a"}]}"#,
            (0o600, None),
        );
        check(
            r#"{"securityContext":{"runAsUser":5},"containers":[{"name":"a"}]}"#,
            (0o600, Some(5)),
        );
        let two = r#"{"containers":[{"name":"a","securityContext":{"runAsUser":5}},{"name":"b"}]}"#;
        check(two, (0o644, None));
    }
}
