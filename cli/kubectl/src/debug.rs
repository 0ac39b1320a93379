//! `debug`: runs a container for debugging in a pod, in a copy of a pod, or on a node.

use clap::{ArgAction, Args};
use client::core::writes::PatchType;
use client::params::{DeleteOptions, Patch, WriteParams};
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::exec::{self, StreamArgs};
use super::manifest::FilenameArgs;
use super::printers::print_line;
use super::resource_builder::{ResourceInfo, ResourceNameArgs};
use super::watch_until::watch_until;
use super::{logs, pod_lookup, yaml};
use crate::help::examples;

mod profile;
mod spec;
#[cfg(test)]
mod tests;

use profile::Profile;

/// Run a container for debugging in a pod, in a copy of a pod, or on a node
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Open a shell that sees the processes of the container app", "orlop debug web-7d4b9 -it --image busybox --target app"),
    ("Start a copy of a pod with another command", "orlop debug web-7d4b9 -it --copy-to web-debug -c app -- sh"),
    ("Open a shell on a node, whose files are in /host", "orlop debug node/node-1 -it --image busybox"),
]))]
pub struct DebugArgs {
    /// Name of a pod, pod/NAME or node/NAME
    #[arg(value_name = "POD")]
    names: Vec<String>,
    /// Command of the container, after --
    #[arg(last = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Manifest of the pod or node
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    filename: Vec<String>,
    /// Image of the container
    #[arg(long)]
    image: Option<String>,
    /// When to pull the image
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Name of the container. With --copy-to, an existing container with this name is changed
    #[arg(short, long)]
    container: Option<String>,
    /// Container whose processes the ephemeral container sees
    #[arg(long, value_name = "CONTAINER")]
    target: Option<String>,
    /// Environment variables of the container
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', value_parser = parse_pair)]
    env: Vec<(String, String)>,
    /// Pass the words after -- as arguments to the entrypoint of the image
    #[arg(long)]
    arguments_only: bool,
    /// Privileges of the container
    #[arg(long, value_enum, default_value_t = Profile::General)]
    profile: Profile,
    /// JSON or YAML file with fields of a container, applied after the profile
    #[arg(long, value_name = "FILE", value_parser = read_custom_profile)]
    custom: Option<Value>,
    /// Wait for the container and attach to it. Default: true with --stdin
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    attach: Option<bool>,
    /// Keep stdin of the container open
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a terminal (TTY)
    #[arg(short = 't', long)]
    tty: bool,
    /// Print only the container's output
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Flags for debugging a copy of a pod.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options for a copy")]
struct CopyArgs {
    /// Create a copy of the pod with this name, instead of adding an ephemeral container
    #[arg(long, value_name = "NAME")]
    copy_to: Option<String>,
    /// Delete the original pod
    #[arg(long)]
    replace: bool,
    /// Run the copy on the node of the original
    #[arg(long)]
    same_node: bool,
    /// Images of the containers; * stands for all
    #[arg(long, value_name = "CONTAINER=IMAGE", value_delimiter = ',', value_parser = parse_pair)]
    set_image: Vec<(String, String)>,
    /// Let the containers see each other's processes. Default: true, unless the pod sets it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    share_processes: Option<bool>,
    /// Keep the labels, so that Services and controllers select the copy
    #[arg(long)]
    keep_labels: bool,
    /// Keep the annotations
    #[arg(long)]
    keep_annotations: bool,
    /// Keep the liveness probes
    #[arg(long)]
    keep_liveness: bool,
    /// Keep the readiness probes
    #[arg(long)]
    keep_readiness: bool,
    /// Keep the startup probes
    #[arg(long)]
    keep_startup: bool,
    /// Keep the init containers
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value_t = true, default_missing_value = "true")]
    keep_init_containers: bool,
}

/// Runs `debug`.
pub async fn run(arguments: &DebugArgs) -> Result<()> {
    arguments.validate()?;
    if let Some(target) = &arguments.target {
        arguments.inform(&format!(
            "Targeting container {target:?}. If you don't see processes from this container it may be because the container runtime doesn't support this feature."
        ))?;
    }
    let session = CliSession::open(&arguments.connection, "kubectl-debug").await?;
    let qualify = |name: &String| {
        if name.contains('/') {
            name.clone()
        } else {
            format!("pods/{name}")
        }
    };
    let resources = ResourceNameArgs {
        words: arguments.names.iter().map(qualify).collect(),
        files: FilenameArgs {
            filename: arguments.filename.clone(),
            recursive: false,
            kustomize: None,
        },
    };
    let resources = resources.find(&session).await?;
    for ResourceInfo { target, value, .. } in resources {
        let (pod, container) = match (
            &*target.resource.group,
            &*target.resource.kind,
            &arguments.copy.copy_to,
        ) {
            ("", "Node", _) => debug_node(&session, arguments, &value).await?,
            ("", "Pod", Some(name)) => debug_copy(&session, arguments, &value, name).await?,
            ("", "Pod", None) => debug_pod(&session, arguments, &value).await?,
            (_, kind, _) => {
                return message(format!("cannot debug a {kind}: specify a pod or a node"));
            }
        };
        if arguments.attach.unwrap_or(arguments.stdin)
            && let Some(container) = container
        {
            attach(&session, arguments, &pod, container).await?;
        }
    }
    Ok(())
}

/// Pod as the server has stored it, and the name of its container for debugging, if it has one.
type Debugged = (Value, Option<String>);

async fn debug_pod(session: &CliSession, arguments: &DebugArgs, pod: &Value) -> Result<Debugged> {
    let name = arguments.container_name(pod)?;
    let container = spec::ephemeral_container(arguments, &name)?;
    warn_about_non_root_user(pod, &container);
    let patch = Patch::new(
        PatchType::Strategic,
        json!({"spec": {"ephemeralContainers": [container]}}),
    );
    let patch = patch.with_subresource("ephemeralcontainers");
    Ok((
        session
            .client
            .patch_object(&pod_lookup::target(pod), &patch)
            .await?,
        Some(name),
    ))
}

async fn debug_copy(
    session: &CliSession,
    arguments: &DebugArgs,
    pod: &Value,
    name: &str,
) -> Result<Debugged> {
    let has_container = arguments.image.is_some() || arguments.container.is_some();
    let container = has_container
        .then(|| arguments.container_name(pod))
        .transpose()?;
    let (copy, container) = spec::pod_copy(arguments, pod, name, container.as_deref())?;
    let container = container.map(|container| {
        warn_about_non_root_user(&copy, &container);
        text_at(&container, "/name").to_owned()
    });
    let created = create(session, text_at(pod, "/metadata/namespace"), &copy).await?;
    if arguments.copy.replace {
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };
        session
            .client
            .delete_object(&pod_lookup::target(pod), &options)
            .await?;
    }
    Ok((created, container))
}

async fn debug_node(session: &CliSession, arguments: &DebugArgs, node: &Value) -> Result<Debugged> {
    let node = text_at(node, "/metadata/name");
    let name = api::generate_name(&format!("node-debugger-{node}-"), &mut rand::rng());
    let container = arguments.container.as_deref().unwrap_or("debugger");
    arguments.inform(&format!(
        "Creating debugging pod {name} with container {container} on node {node}."
    ))?;
    let pod = spec::node_pod(arguments, node, &name, container)?;
    Ok((
        create(session, &session.namespace, &pod).await?,
        Some(container.to_owned()),
    ))
}

async fn create(session: &CliSession, namespace: &str, pod: &Value) -> Result<Value> {
    let pods = pod_lookup::resource();
    Ok(session
        .client
        .create_object(&pods, Some(namespace), pod, &WriteParams::default())
        .await?)
}

/// Waits until the container has started, and attaches to it. Prints its log if it has already exited.
async fn attach(
    session: &CliSession,
    arguments: &DebugArgs,
    pod: &Value,
    container: String,
) -> Result<()> {
    let mut last_warning = String::new();
    let target = pod_lookup::target(pod);
    let is_running = watch_until(&session.client, &target, None, |pod| {
        let Some(pod) = pod else {
            return message("the pod was deleted before its container started");
        };
        let state = &pod_lookup::container_status(pod, &container)["state"];
        let warning = text_at(state, "/waiting/message");
        if !arguments.quiet && !warning.is_empty() && warning != last_warning {
            report!("Warning: container {container}: {warning}");
            last_warning = warning.to_owned();
        }
        match (
            state["running"].is_object(),
            state["terminated"].is_object(),
        ) {
            (false, false) if api::component::json::is_terminal(pod) => message(
                "the pod has finished, and starts no containers; debug a copy of it with --copy-to",
            ),
            (false, false) => Ok(None),
            (is_running, _) => Ok(Some(is_running)),
        }
    });
    if is_running.await? == Some(true) {
        let DebugArgs {
            stdin, tty, quiet, ..
        } = *arguments;
        let streams = StreamArgs {
            container: Some(container.clone()),
            stdin,
            tty,
            quiet,
        };
        match exec::attach_to(session, pod, &streams, &exec::DetachKeys::default()).await {
            Err(error @ Error::Stream(_)) => report!(
                "warning: couldn't attach to pod/{}, falling back to streaming logs: {error}",
                text_at(pod, "/metadata/name")
            ),
            result => return result,
        }
    }
    logs::print_container(session, pod, &container).await
}

/// Warns if the container has privileges that only root can use, but gets another user from the pod.
fn warn_about_non_root_user(pod: &Value, container: &Value) {
    let user = &pod["spec"]["securityContext"]["runAsUser"];
    let context = &container["securityContext"];
    let has_privileges =
        context["privileged"] == true || !context["capabilities"]["add"][0].is_null();
    if has_privileges && user.as_i64().is_some_and(|user| user != 0) && context["runAsUser"] != 0 {
        report!(
            "Warning: the pod runs as a non-root user, so the capabilities of the profile may have no effect. Set securityContext.runAsUser to 0 with --custom."
        );
    }
}

fn parse_pair(text: &str) -> Result<(String, String)> {
    let Some((name, value)) = text.split_once('=') else {
        return message("must be formatted as key=value");
    };
    Ok((name.to_owned(), value.to_owned()))
}

fn read_custom_profile(path: &str) -> Result<Value> {
    let bytes = std::fs::read(path)?;
    let mut documents = yaml::parse(&bytes).map_err(|error| Error::Message(error.to_string()))?;
    let Some(profile) = documents.pop().filter(Value::is_object) else {
        return message("the file does not contain a container spec");
    };
    let fixed = ["name", "command", "image", "lifecycle", "volumeDevices"];
    match fixed.into_iter().find(|field| profile.get(field).is_some()) {
        Some(field) => message(format!("{field} is not modifiable via custom profile")),
        None => Ok(profile),
    }
}

// === impl DebugArgs ===

impl DebugArgs {
    fn validate(&self) -> Result<()> {
        let copy = &self.copy;
        let is_copy = self.copy.copy_to.is_some();
        let has_container = self.image.is_some() || self.container.is_some();
        let problems = [
            (
                self.attach == Some(true) && !has_container,
                "you must specify --container or create a new container using --image in order to attach.",
            ),
            (
                is_copy
                    && self.image.is_none()
                    && copy.set_image.is_empty()
                    && self.command.is_empty(),
                "you must specify --image, --set-image or command arguments.",
            ),
            (
                is_copy && !self.command.is_empty() && !has_container,
                "you must specify an existing container or a new image when specifying args.",
            ),
            (
                !is_copy && copy.replace,
                "--replace may only be used with --copy-to.",
            ),
            (
                !is_copy && copy.same_node,
                "--same-node may only be used with --copy-to.",
            ),
            (
                !is_copy && !copy.set_image.is_empty(),
                "--set-image may only be used with --copy-to.",
            ),
            (
                !is_copy && self.image.is_none(),
                "you must specify --image when not using --copy-to.",
            ),
            (
                self.names.is_empty() && self.filename.is_empty(),
                "NAME or filename is required for debug",
            ),
            (
                is_copy && self.target.is_some(),
                "--target is incompatible with --copy-to. Use --share-processes instead.",
            ),
            (
                self.tty && !self.stdin,
                "-i/--stdin is required for containers with -t/--tty=true",
            ),
        ];
        problems
            .into_iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(()), |(_, text)| message(text))
    }

    /// Returns the name of the container: the requested one, or a random one that the pod does not have.
    fn container_name(&self, pod: &Value) -> Result<String> {
        if let Some(name) = &self.container {
            return Ok(name.clone());
        }
        loop {
            let name = api::generate_name("debugger-", &mut rand::rng());
            if pod_lookup::containers(pod)
                .iter()
                .all(|(existing, _)| *existing != name)
            {
                self.inform(&format!("Defaulting debug container name to {name}."))?;
                return Ok(name);
            }
        }
    }

    fn inform(&self, line: &str) -> Result<()> {
        if self.quiet { Ok(()) } else { print_line(line) }
    }
}
