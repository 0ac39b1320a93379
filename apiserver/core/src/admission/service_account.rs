//! ServiceAccount: sets the service account of a new pod, mounts its token, and limits the Secrets
//! of the pod.

use api::component::pod_references::{self, is_mirror};

use super::plugin::prelude::*;
use crate::storage_keys;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| {
        admission.creates(kinds::POD)
            || admission.updates_subresource(kinds::POD, "ephemeralcontainers")
    },
    mutate,
    validate,
};

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// Lifetime of the mounted token; the same value as in Kubernetes.
const TOKEN_SECONDS: i64 = 3607;
/// Annotation of a service account whose pods may use only the Secrets that it lists.
const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// A reference to a Secret or a service account that a pod may not have.
#[derive(Debug, thiserror::Error)]
enum ReferenceError {
    #[error("a mirror pod may not reference service accounts")]
    MirrorPodAccount,
    #[error("a mirror pod may not reference secrets")]
    MirrorPodSecret,
    #[error("a mirror pod may not use ServiceAccountToken volume projections")]
    MirrorPodToken,
    #[error(
        "imagePullSecrets[{index}].name={secret} is not allowed because service account {account} \
         does not reference that imagePullSecret"
    )]
    UnlistedPullSecret {
        index: usize,
        secret: String,
        account: String,
    },
    #[error(
        "{usage} secret.secretName={secret} is not allowed because service account {account} does \
         not reference that secret"
    )]
    UnlistedSecret {
        usage: String,
        secret: String,
        account: String,
    },
}

fn mutate(admission: &mut Admission<'_>, pod: &mut Value) -> PlanResult<()> {
    if !admission.creates(kinds::POD) || is_mirror(pod) {
        return Ok(());
    }

    let name = match pod["spec"]["serviceAccountName"]
        .as_str()
        .unwrap_or_default()
    {
        "" => "default".to_owned(),
        name => name.to_owned(),
    };
    let account = admission
        .call
        .parse_entry(account_entry(admission, pod, &name)?)?;
    let spec = object::object_field_mut(pod, "spec");
    spec.insert("serviceAccountName".into(), name.clone().into());
    spec.insert("serviceAccount".into(), name.into());

    let pull_secrets = &account["imagePullSecrets"];
    if spec
        .get("imagePullSecrets")
        .is_none_or(|secrets| items(secrets).is_empty())
        && !items(pull_secrets).is_empty()
    {
        spec.insert("imagePullSecrets".into(), pull_secrets.clone());
    }

    let pod_setting = spec
        .get("automountServiceAccountToken")
        .and_then(Value::as_bool);
    if pod_setting
        .or(account["automountServiceAccountToken"].as_bool())
        .unwrap_or(true)
    {
        mount_token(&admission.name_suffix, spec);
    }
    Ok(())
}

fn account_entry<'a>(
    admission: &Admission<'a>,
    pod: &Value,
    name: &str,
) -> PlanResult<&'a store_core::KeyValue> {
    let namespace = admission.call.namespace();
    let key = storage_keys::core_object("serviceaccounts", namespace, name);
    admission.call.state.snapshot.get(&key).ok_or_else(|| {
        let why = format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        );
        admission.forbidden(pod, why)
    })
}

/// Mounts the token volume in each container that mounts nothing at [`MOUNT_PATH`] yet.
fn mount_token(suffix: &str, spec: &mut serde_json::Map<String, Value>) {
    let volumes = spec.get("volumes").map(items).unwrap_or_default();
    let is_token = |volume: &&Value| {
        volume["name"]
            .as_str()
            .is_some_and(|name| name.starts_with(VOLUME_PREFIX))
    };
    let existing_volume_name = volumes
        .iter()
        .find(is_token)
        .and_then(|volume| volume["name"].as_str())
        .map(str::to_owned);
    let name = existing_volume_name
        .clone()
        .unwrap_or_else(|| format!("{VOLUME_PREFIX}{suffix}"));

    let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
    let mut mounted = false;
    for field in ["initContainers", "containers"] {
        for container in spec
            .get_mut(field)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            if items(&container["volumeMounts"])
                .iter()
                .any(|mount| mount["mountPath"].as_str() == Some(MOUNT_PATH))
            {
                continue;
            }
            let Some(container) = container.as_object_mut() else {
                continue;
            };
            let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
            if let Value::Array(mounts) = mounts {
                mounts.push(mount.clone());
                mounted = true;
            }
        }
    }

    if mounted && existing_volume_name.is_none() {
        object::append(spec, "volumes", [token_volume(&name)]);
    }
}

fn token_volume(name: &str) -> Value {
    json!({
        "name": name,
        "projected": {
            "defaultMode": 0o644,
            "sources": [
                {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
                {
                    "configMap": {
                        "name": "kube-root-ca.crt",
                        "items": [{"key": "ca.crt", "path": "ca.crt"}],
                    },
                },
                {
                    "downwardAPI": {
                        "items": [
                            {
                                "path": "namespace",
                                "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"},
                            },
                        ],
                    },
                },
            ],
        },
    })
}

fn validate(admission: &mut Admission<'_>, pod: &Value) -> PlanResult<()> {
    let is_new = admission.creates(kinds::POD);
    let name = pod["spec"]["serviceAccountName"]
        .as_str()
        .unwrap_or_default();
    if is_new && is_mirror(pod) {
        return check_mirror_pod(pod, name).map_err(|why| admission.forbidden(pod, why));
    }
    if name.is_empty() {
        let namespace = admission.call.namespace();
        let name = meta(pod, "name");
        return Err(admission.forbidden(
            pod,
            format!("no service account specified for pod {namespace}/{name}"),
        ));
    }

    let entry = account_entry(admission, pod, name)?;
    let stored = entry.value();
    let enforce = crate::json_scan::text(
        &stored,
        &["metadata", "annotations", ENFORCE_MOUNTABLE_SECRETS],
    );
    // These are the spellings of true that Go's `strconv.ParseBool` accepts.
    if !matches!(
        enforce.as_deref(),
        Some("1" | "t" | "T" | "true" | "True" | "TRUE")
    ) {
        return Ok(());
    }

    let account = admission.call.parse_entry(entry)?;
    let spec = &pod["spec"];
    let result = if is_new {
        check_secrets(&account, spec)
    } else {
        check_environment(
            &account,
            &spec["ephemeralContainers"],
            "ephemeral container",
        )
    };
    result.map_err(|why| admission.forbidden(pod, why))
}

fn check_mirror_pod(pod: &Value, account: &str) -> Result<(), ReferenceError> {
    if !account.is_empty() {
        return Err(ReferenceError::MirrorPodAccount);
    }
    if pod_references::references(pod)
        .iter()
        .any(|reference| reference.resource == kinds::SECRET.names.plural)
    {
        return Err(ReferenceError::MirrorPodSecret);
    }
    let mut sources = items(&pod["spec"]["volumes"])
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]));
    if sources.any(|source| source["serviceAccountToken"].is_object()) {
        return Err(ReferenceError::MirrorPodToken);
    }
    Ok(())
}

/// Checks that a pod uses only Secrets that its service account lists.
fn check_secrets(account: &Value, spec: &Value) -> Result<(), ReferenceError> {
    for volume in items(&spec["volumes"]) {
        check_mountable(account, &volume["secret"]["secretName"], "volume with")?;
    }
    check_environment(account, &spec["initContainers"], "init container")?;
    check_environment(account, &spec["containers"], "container")?;

    for (index, secret) in items(&spec["imagePullSecrets"]).iter().enumerate() {
        if !items(&account["imagePullSecrets"]).contains(secret) {
            return Err(ReferenceError::UnlistedPullSecret {
                index,
                secret: secret["name"].to_string(),
                account: meta(account, "name").to_owned(),
            });
        }
    }
    Ok(())
}

fn check_environment(
    account: &Value,
    containers: &Value,
    container_type: &str,
) -> Result<(), ReferenceError> {
    for container in items(containers) {
        let name = container["name"].as_str().unwrap_or_default();
        for variable in items(&container["env"]) {
            let variable_name = variable["name"].as_str().unwrap_or_default();
            let usage = format!("{container_type} {name} with envVar {variable_name} referencing");
            check_mountable(
                account,
                &variable["valueFrom"]["secretKeyRef"]["name"],
                &usage,
            )?;
        }
        for source in items(&container["envFrom"]) {
            let usage = format!("{container_type} {name} with envFrom referencing");
            check_mountable(account, &source["secretRef"]["name"], &usage)?;
        }
    }
    Ok(())
}

/// Checks that the account lists a Secret. `secret` is its name, or null if `usage` refers to none.
fn check_mountable(account: &Value, secret: &Value, usage: &str) -> Result<(), ReferenceError> {
    if secret.is_null()
        || items(&account["secrets"])
            .iter()
            .any(|listed| listed["name"] == *secret)
    {
        return Ok(());
    }
    Err(ReferenceError::UnlistedSecret {
        usage: usage.to_owned(),
        secret: secret.to_string(),
        account: meta(account, "name").to_owned(),
    })
}
