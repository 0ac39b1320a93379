//! Containers and pods that `debug` creates.

use serde_json::{Value, json};

use super::{CopyArgs, DebugArgs};
use crate::error::{Error, Result, message};
use crate::printers::remove_fields;

/// Returns the ephemeral container to add to a pod.
pub fn ephemeral_container(arguments: &DebugArgs, name: &str) -> Result<Value> {
    let mut container = json!({"name": name});
    configure(arguments, &mut container, false)?;
    if let Some(target) = &arguments.target {
        container["targetContainerName"] = json!(target);
    }
    Ok(container)
}

/// Returns the pod for debugging a node.
pub fn node_pod(arguments: &DebugArgs, node: &str, name: &str, container: &str) -> Result<Value> {
    let mut container = json!({"name": container});
    let mut spec = json!({"nodeName": node, "restartPolicy": "Never", "tolerations": [{"operator": "Exists"}]});
    if arguments.profile.uses_host_namespaces() {
        for field in ["hostNetwork", "hostPID", "hostIPC"] {
            spec[field] = true.into();
        }
    }
    if arguments.profile.mounts_host_root() {
        spec["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
        container["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
    }
    configure(arguments, &mut container, true)?;
    spec["containers"] = json!([container]);
    let metadata =
        json!({"name": name, "labels": {"app.kubernetes.io/managed-by": "kubectl-debug"}});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

/// Returns the copy of a pod, and its container for debugging. That is added if the pod has none with this name, and
/// `None` if only images change.
pub fn pod_copy(
    arguments: &DebugArgs,
    pod: &Value,
    name: &str,
    container: Option<&str>,
) -> Result<(Value, Option<Value>)> {
    let mut copy = plain_copy(&arguments.copy, pod, name);
    let Some(name) = container else {
        return Ok((copy, None));
    };
    let spec = &mut copy["spec"];
    let find = |spec: &Value, list: &'static str| {
        Some((
            list,
            spec[list]
                .as_array()?
                .iter()
                .position(|container| container["name"] == name)?,
        ))
    };
    let (list, index) = match (
        find(spec, "containers").or(find(spec, "initContainers")),
        &arguments.image,
    ) {
        (Some(existing), _) => existing,
        (None, Some(_)) => {
            let mut containers = spec["containers"].as_array().cloned().unwrap_or_default();
            let index = containers.len();
            containers.push(json!({"name": name}));
            spec["containers"] = containers.into();
            ("containers", index)
        }
        (None, None) if !arguments.copy.set_image.is_empty() => return Ok((copy, None)),
        (None, None) => return message("you must specify image when creating new container"),
    };
    configure(arguments, &mut spec[list][index], false)?;
    if spec["shareProcessNamespace"].is_null() && spec["hostPID"] != true {
        spec["shareProcessNamespace"] = true.into();
    }
    let container = spec[list][index].clone();
    Ok((copy, Some(container)))
}

/// Returns the copy of a pod with the requested images, and without what the flags do not keep.
fn plain_copy(flags: &CopyArgs, pod: &Value, name: &str) -> Value {
    let mut metadata = json!({"name": name});
    for (field, keep) in [
        ("labels", flags.keep_labels),
        ("annotations", flags.keep_annotations),
    ] {
        if keep && let Some(value) = pod["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    let mut spec = pod["spec"].clone();
    let fields = [
        ("ephemeralContainers", false),
        ("nodeName", flags.same_node),
        ("initContainers", flags.keep_init_containers),
    ];
    remove_unless_kept(&mut spec, fields);
    if let Some(share) = flags.share_processes {
        spec["shareProcessNamespace"] = share.into();
    }
    let image_of = |name: &str| {
        flags
            .set_image
            .iter()
            .rfind(|(container, _)| container == name)
    };
    for container in spec["containers"].as_array_mut().into_iter().flatten() {
        if let Some((_, image)) = container["name"]
            .as_str()
            .and_then(image_of)
            .or(image_of("*"))
        {
            container["image"] = json!(image);
        }
        let probes = [
            ("livenessProbe", flags.keep_liveness),
            ("readinessProbe", flags.keep_readiness),
            ("startupProbe", flags.keep_startup),
        ];
        remove_unless_kept(container, probes);
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}

fn remove_unless_kept(object: &mut Value, fields: [(&str, bool); 3]) {
    fields
        .into_iter()
        .filter(|(_, keep)| !keep)
        .for_each(|(field, _)| remove_fields(object, "", &[field]));
}

/// Applies the flags, the profile and the custom profile to a container, in this order.
fn configure(arguments: &DebugArgs, container: &mut Value, is_on_node: bool) -> Result<()> {
    if !arguments.command.is_empty() {
        remove_fields(container, "", &["args"]);
        container[if arguments.arguments_only {
            "args"
        } else {
            "command"
        }] = json!(arguments.command);
    }
    if !arguments.env.is_empty() {
        container["env"] = arguments
            .env
            .iter()
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect();
    }
    for (field, value) in [
        ("image", &arguments.image),
        ("imagePullPolicy", &arguments.image_pull_policy),
    ] {
        if let Some(value) = value {
            container[field] = json!(value);
        }
    }
    container["stdin"] = arguments.stdin.into();
    // Otherwise the end of piped input ends only the session, and the response of the container is lost.
    if arguments.stdin && !arguments.tty {
        container["stdinOnce"] = true.into();
    }
    container["tty"] = arguments.tty.into();
    arguments.profile.apply(container, is_on_node);
    let schemas = api::schema::builtin();
    let Some((custom, schema)) = arguments
        .custom
        .as_ref()
        .zip(schemas.by_name("core.v1.Container"))
    else {
        return Ok(());
    };
    api::patch::strategic(schemas, schema, container, custom)
        .map_err(|error| Error::Message(format!("cannot apply the custom profile: {error}")))
}
