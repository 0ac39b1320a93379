//! Translates findings and fixes about the objects of a Compose service into the words of its file.

use api::quantity::Quantity;
use explain_types::fix::{Change, RESTARTED_AT};
use explain_types::{Finding, Fix, ObjectId};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use super::origin::Origin;
use crate::view::View;
use crate::write_request::{value_at, without_indexes};

/// Kinds of the objects that a service becomes.
const KINDS: [&str; 8] = [
    "DaemonSet",
    "Deployment",
    "Ingress",
    "Job",
    "Pod",
    "ReplicaSet",
    "Service",
    "StatefulSet",
];
/// Starts of the fields of pods and other objects, without indexes, each with its key. The first match counts.
const KEYS: [(&str, &str); 30] = [
    ("spec.containers.args", "command"),
    ("spec.containers.command", "command"),
    ("spec.containers.env", "environment"),
    ("spec.containers.imagePullPolicy", "pull_policy"),
    ("spec.containers.image", "image"),
    ("spec.containers.lifecycle.postStart", "post_start"),
    ("spec.containers.ports", "ports"),
    (
        "spec.containers.readinessProbe.timeoutSeconds",
        "healthcheck.timeout",
    ),
    ("spec.containers.readinessProbe", "healthcheck"),
    ("spec.containers.resources.limits.cpu", "cpus"),
    ("spec.containers.resources.limits.memory", "mem_limit"),
    (
        "spec.containers.resources.requests.cpu",
        "deploy.resources.reservations.cpus",
    ),
    (
        "spec.containers.resources.requests.memory",
        "mem_reservation",
    ),
    (
        "spec.containers.securityContext.capabilities.drop",
        "cap_drop",
    ),
    (
        "spec.containers.securityContext.readOnlyRootFilesystem",
        "read_only",
    ),
    ("spec.containers.securityContext.runAsUser", "user"),
    (
        "spec.containers.startupProbe.timeoutSeconds",
        "healthcheck.timeout",
    ),
    ("spec.containers.startupProbe", "healthcheck"),
    ("spec.containers.volumeMounts", "volumes"),
    ("spec.containers.workingDir", "working_dir"),
    ("spec.affinity", "deploy.placement"),
    ("spec.initContainers", "pre_start"),
    ("spec.nodeSelector", "deploy.placement"),
    ("spec.ports", "ports"),
    ("spec.replicas", "deploy.replicas"),
    ("spec.rules.http", "x-orlop.port"),
    ("spec.rules", "x-orlop.host"),
    ("spec.strategy", "deploy.update_config"),
    ("spec.tls", "x-orlop.host"),
    ("spec.volumes", "volumes"),
];
/// Phrases of Kubernetes, each with its equivalent in Compose.
const PHRASES: [(&str, &str); 7] = [
    ("startup probe, a command", "healthcheck"),
    ("readiness probe, a command", "healthcheck"),
    ("Startup probe ", "the check "),
    ("Readiness probe ", "the check "),
    ("of the probe", "of the healthcheck"),
    ("timeoutSeconds", "timeout"),
    ("the probe must", "the healthcheck must"),
];
/// Parts of advice that names fields of Kubernetes, each with the advice for a Compose file.
const ADVICE: [(&str, &str); 17] = [
    (
        "use a program of the image",
        "let the healthcheck run a program that the image has, or install this one",
    ),
    (
        "correct exec.command",
        "correct healthcheck.test; only CMD-SHELL interprets shell syntax",
    ),
    (
        "for a task that ends, use a Job",
        "run the program in the foreground; for a task that ends, remove restart, and wait for it with condition: service_completed_successfully",
    ),
    ("at /dev/shm", "raise shm_size, which is 64m by default"),
    (
        "compare resources.limits.memory",
        "compare mem_limit with the size of the program's heap",
    ),
    (
        "set resources.requests.memory",
        "set mem_reservation to what the service needs",
    ),
    (
        "set stdin: true",
        "set stdin_open: true and tty: true, or run the program non-interactively",
    ),
    (
        "check securityContext:",
        "check cap_add, user and security_opt",
    ),
    (
        "securityContext.runAsUser",
        "set user to one that the image supports",
    ),
    (
        "check runAsUser",
        "set user to the owner of the files, or change their owner in a pre_start step",
    ),
    (
        "securityContext.fsGroup",
        "set user to the owner of the files, or change their owner in a pre_start step",
    ),
    (
        "mount an emptyDir",
        "mount a volume or a tmpfs where the program writes",
    ),
    (
        "write to an emptyDir",
        "remove :ro from the mount, or write to a named volume; mounted files are always read-only",
    ),
    (
        "with subPath",
        "check that the mount has a file for a file, and a directory for a directory",
    ),
    (
        "which replaces the image's ENTRYPOINT",
        "check command and entrypoint",
    ),
    (
        "give it a value, or remove the entry",
        "give the variable a value",
    ),
    ("provide the value of", "rename the variable"),
];

/// Rewords a finding and its advice, if its object is from a Compose file. Its causes stay as they are.
pub(crate) fn reword(view: &View<'_>, finding: &mut Finding) {
    if !KINDS.contains(&finding.object.kind.as_str()) {
        return;
    }
    let Ok(Some(object)) = view.get_json(&finding.object) else {
        return;
    };
    let Some(main) = Origin::of_json(&object) else {
        return;
    };

    let (origin, key) = locate(&main, &object, &finding.field);
    if key.is_some() || finding.field.contains("spec.containers") {
        finding.field = origin.key(key.unwrap_or_default());
    }

    for fix in finding
        .fixes
        .iter_mut()
        .filter(|fix| fix.writes.is_empty() && fix.command.is_empty())
    {
        let advice = ADVICE
            .iter()
            .find(|(part, _)| fix.summary.contains(part))
            .map(|(_, advice)| *advice);
        // A revision creates a Job again.
        let for_job = fix
            .summary
            .split_once(", and create job/")
            .map(|(summary, _)| summary);
        if let Some(summary) = advice.or(for_job).map(str::to_owned) {
            *fix = origin.edit(
                Fix {
                    summary,
                    ..std::mem::take(fix)
                },
                Vec::new(),
            );
        }
    }

    let containers =
        value_at(&object, "spec.template.spec.containers").or(value_at(&object, "spec.containers"));
    let names = containers
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(|container| container["name"].as_str());
    let services = names.enumerate().map(|(index, name)| {
        (
            format!("container {name}"),
            format!("service {}", main.of_container(index, name).service),
        )
    });
    let phrases: Vec<(String, String)> = services
        .chain(PHRASES.map(|(old, new)| (old.to_owned(), new.to_owned())))
        .collect();

    let evidence = finding
        .evidence
        .iter_mut()
        .filter(|line| !line.starts_with("log: "));
    let summaries = finding.fixes.iter_mut().map(|fix| &mut fix.summary);
    for text in std::iter::once(&mut finding.message)
        .chain(evidence)
        .chain(summaries)
    {
        if !text.contains("init container") {
            *text = phrases
                .iter()
                .fold(std::mem::take(text), |text, (old, new)| {
                    text.replace(old, new)
                });
        }
    }
}

/// Turns the writes of a fix into an edit of the Compose file; `None` if that has no key for one of them.
pub(crate) fn as_edit(view: &View<'_>, mut fix: Fix) -> Option<Fix> {
    let mut edited = None;
    let mut diff: Vec<String> = Vec::new();
    for write in std::mem::take(&mut fix.writes) {
        let (field, new) = match &write.change {
            Change::Set { field, value } if !field.ends_with(RESTARTED_AT) => (field, Some(value)),
            Change::Remove { field } => (field, None),
            _ => continue,
        };
        let Ok(Some(object)) = view.get_json(&write.object) else {
            return None;
        };
        let old = value_at(&object, field);
        if old == new {
            continue;
        }

        let (origin, key) = locate(&Origin::of_json(&object)?, &object, field);
        let lines = if field.ends_with(".targetPort") {
            let name = write.object.name.trim_end_matches("-public");
            let (key, prefix) = port_setting(view, &origin, name, old?.as_u64()?);
            origin.diff(
                key,
                &[format!("{prefix}{}", old?)],
                &[format!("{prefix}{}", new?)],
            )
        } else {
            changed_key(&origin, key?, old, new)
        };

        let added: Vec<String> = lines
            .into_iter()
            .filter(|line| !diff.contains(line))
            .collect();
        diff.extend(added);
        edited = Some(origin);
    }
    Some(edited?.edit(fix, diff))
}

/// Returns the key that sends traffic to a port of a workload, and what precedes the port in its line.
pub(super) fn port_setting(
    view: &View<'_>,
    origin: &Origin,
    workload: &str,
    port: u64,
) -> (&'static str, String) {
    let public = ObjectId::named::<Service>(&origin.namespace, &format!("{workload}-public"));
    if let Ok(Some(service)) = view.get_json(&public)
        && let Some(ports) = service["spec"]["ports"].as_array()
        && let Some(published) = ports
            .iter()
            .find(|service_port| service_port["targetPort"] == port)
    {
        return ("ports", format!("{}:", published["port"]));
    }

    match view.get_json(&ObjectId::named::<Ingress>(&origin.namespace, workload)) {
        Ok(Some(_)) => ("x-orlop", "port: ".to_owned()),
        _ => ("ports", String::new()),
    }
}

/// Returns the service and the key that a field of an object comes from.
fn locate(main: &Origin, object: &Value, field: &str) -> (Origin, Option<&'static str>) {
    let path = without_indexes(field);
    let path = path.strip_prefix("spec.template.").unwrap_or(&path);
    let key = KEYS
        .into_iter()
        .find(|(start, _)| path.starts_with(start))
        .map(|(_, key)| key);

    if !path.starts_with("spec.containers") {
        return (main.clone(), key);
    }
    let Some((start, _)) = field.split_once(']') else {
        return (main.clone(), key);
    };
    let Some(container) = value_at(object, &format!("{start}]")) else {
        return (main.clone(), key);
    };

    let index = usize::from(!start.ends_with("[0"));
    let origin = main.of_container(index, container["name"].as_str().unwrap_or_default());
    let is_entrypoint =
        path.starts_with("spec.containers.command") && container["command"].is_array();
    (
        origin,
        if is_entrypoint {
            Some("entrypoint")
        } else {
            key
        },
    )
}

/// Returns the diff of a key. It has only the key if the values of Compose have another form.
fn changed_key(
    origin: &Origin,
    key: &str,
    old: Option<&Value>,
    new: Option<&Value>,
) -> Vec<String> {
    let (parent, name) = key.rsplit_once('.').unwrap_or(("", key));
    let [old, new] = [old, new].map(|value| {
        Vec::from_iter(
            value
                .and_then(|value| written(name, value))
                .map(|text| format!("{name}: {text}")),
        )
    });

    if new.is_empty() {
        vec![origin.key(key)]
    } else {
        origin.diff(parent, &old, &new)
    }
}

/// Returns the value of a field as the key with this name has it.
fn written(name: &str, value: &Value) -> Option<String> {
    let quantity = || value.as_str()?.parse::<Quantity>().ok();
    match name {
        "mem_limit" | "mem_reservation" => Some(format!(
            "{}m",
            quantity()?.value().unsigned_abs().div_ceil(1 << 20)
        )),
        "cpus" => Some(quantity()?.as_f64().to_string()),
        "timeout" => Some(format!("{value}s")),
        "replicas" | "user" => Some(value.to_string()),
        "image" => value.as_str()?.split('@').next().map(str::to_owned),
        _ => None,
    }
}
