//! `run`: starts a pod with one container, and optionally attaches to it.

use std::time::Duration;

use api::flag_duration::parse_duration;
use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::container_options::{ContainerOptions, PodOptions};
use clap::Args;
use client::core::object::ObjectRef;
use client::core::writes::Precondition;
use client::params::DeleteOptions;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::exec::{DetachKeys, StreamArgs};
use super::generator_flags::{GeneratedArgs, reference, services};
use super::printers::print_line;
use super::resource_builder::DryRun;
use super::{delete, flag_help, foreground, logs, pod_lookup};
use crate::help::examples;
use crate::signals::Signals;

mod spec;

/// Run an image in a pod
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Start a pod", "orlop run web --image nginx --port 80"),
    ("Open a shell in a pod that is deleted afterwards", "orlop run test -it --rm --restart Never --image busybox -- sh"),
    ("Print the manifest of a pod", "orlop run web --image nginx --dry-run=client -o yaml"),
]))]
pub struct RunArgs {
    /// Name of the pod
    name: String,
    /// Arguments of the image's entrypoint, after --
    #[arg(value_name = "ARGUMENT")]
    words: Vec<String>,
    /// Image of the container
    #[arg(long)]
    image: String,
    /// When to pull the image
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Run the arguments as the command, instead of the image's entrypoint
    #[arg(long)]
    command: bool,
    /// Environment variable; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Labels of the pod (default: run=NAME)
    #[arg(short, long, value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Vec<String>,
    /// Annotation of the pod; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    annotations: Vec<String>,
    /// Port of the container
    #[arg(long)]
    port: Option<u16>,
    /// Also create a Service for --port
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    expose: Option<bool>,
    /// Run a privileged container
    #[arg(long)]
    privileged: bool,
    /// Restart policy of the pod
    #[arg(long, value_name = "POLICY", default_value = "Always", value_parser = ["Always", "OnFailure", "Never"])]
    restart: String,
    /// Wait for the container and attach to it. Default: true with --stdin. With --restart=Never, exit with its status
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    attach: Option<bool>,
    /// Connect stdin to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Keep stdin of the container open after detaching
    #[arg(long)]
    leave_stdin_open: bool,
    #[arg(long, value_name = "KEYS", help = flag_help::DETACH_KEYS, value_parser = DetachKeys::parse, default_value = "ctrl-p,ctrl-q")]
    detach_keys: DetachKeys,
    /// Allocate a terminal (TTY)
    #[arg(short = 't', long)]
    tty: bool,
    /// Print only the container's output
    #[arg(short, long)]
    quiet: bool,
    /// Time to wait until the container has started; 0 waits forever
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "1m")]
    pod_running_timeout: Duration,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-run")]
    field_manager: String,
    #[command(flatten)]
    generated: GeneratedArgs,
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Flags for the deletion of the pod.
#[derive(Args, Debug)]
#[command(next_help_heading = "Options for deletion")]
struct RemovalArgs {
    /// Delete the pod and its Service after detaching, also after an error or a signal
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    rm: Option<bool>,
    /// What happens to dependents
    #[arg(long, value_name = "MODE", default_value = "background", value_parser = ["background", "foreground", "orphan"])]
    cascade: String,
    #[arg(long, value_name = "SECONDS", help = flag_help::GRACE_PERIOD, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// Remove the pod at once, without waiting for its container to stop
    #[arg(long)]
    force: bool,
    /// Wait until the pod is gone
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    wait: Option<bool>,
    #[arg(long, value_name = "DURATION", help = flag_help::TIMEOUT, value_parser = parse_duration, default_value = "0s")]
    timeout: Duration,
}

/// Runs `run`.
pub async fn run(arguments: &RunArgs) -> Result<()> {
    arguments.validate()?;
    let generated = &arguments.generated;
    let printer = generated.print.printer()?;
    let mut pod = generated.with_overrides(spec::pod(arguments)?)?;
    let is_local = generated.dry_run == DryRun::Client;
    let session =
        CliSession::open_unless_local(&arguments.connection, &arguments.field_manager, is_local)
            .await?;
    if arguments.attaches() && !arguments.leave_stdin_open {
        request_foreground(&session, &mut pod).await?;
    }
    if arguments.removal.rm != Some(true) {
        let mut created = Vec::new();
        let result = start(&session, arguments, pod, &mut created).await;
        if !arguments.attaches() {
            for (_, object) in created.iter().rev() {
                printer.print_result(
                    object.clone(),
                    &format!("created{}", generated.dry_run.suffix()),
                )?;
            }
        }
        let pod = result?;
        return if arguments.attaches() {
            attach(&session, arguments, &pod).await
        } else {
            Ok(())
        };
    }
    // Signals are caught from here on, but do not cancel the creation: its result says what must be deleted.
    let mut signals = Signals::new()?;
    let mut created = Vec::new();
    let result = match start(&session, arguments, pod, &mut created).await {
        Ok(pod) => tokio::select! {
            result = attach(&session, arguments, &pod) => result,
            status = signals.next() => Err(Error::Exit(status)),
        },
        Err(error) => Err(error),
    };
    let removed = tokio::select! {
        removed = remove(&session, arguments, &created) => removed,
        _ = signals.next() => message(format!("interrupted; pod {} may still exist", arguments.name)),
    };
    Error::all(
        [result, removed]
            .into_iter()
            .filter_map(Result::err)
            .collect(),
    )
}

/// Lets the node keep the output of a container that runs once, until the command attaches. Only Orlop can do that.
async fn request_foreground(session: &CliSession, pod: &mut Value) -> Result<()> {
    if pod["spec"]["restartPolicy"] != "Never"
        || pod["metadata"]["annotations"][CONTAINER_OPTIONS].is_string()
    {
        return Ok(());
    }
    let version = session.get_path("/version").await?;
    if text_at(&version, "/gitVersion").ends_with("+orlop") {
        let container = pod_lookup::container(pod, None)?;
        pod["metadata"]["annotations"][CONTAINER_OPTIONS] = foreground_options(&container).into();
    }
    Ok(())
}

fn foreground_options(container: &str) -> String {
    let options = ContainerOptions {
        foreground: true,
        ..ContainerOptions::default()
    };
    PodOptions::default().with(container, options).to_string()
}

/// Creates the pod and its Service, and adds them to `created`. Returns the pod.
async fn start(
    session: &CliSession,
    arguments: &RunArgs,
    pod: Value,
    created: &mut Vec<(ObjectRef, Value)>,
) -> Result<Value> {
    let service = (arguments.expose == Some(true)).then(|| spec::service(arguments, &pod));
    let pod = arguments
        .generated
        .create(session, &pod_lookup::resource(), pod)
        .await?;
    created.push((pod_lookup::target(&pod), pod.clone()));
    if let Some(service) = service {
        let service = arguments
            .generated
            .create(session, &services(), service)
            .await?;
        created.push((reference(services(), &service), service));
    }
    Ok(pod)
}

/// Waits for the container, shows its output, and fails with its exit status unless it is always restarted.
async fn attach(session: &CliSession, arguments: &RunArgs, pod: &Value) -> Result<()> {
    let container = pod_lookup::container(pod, None)?;
    let timeout = Some(arguments.pod_running_timeout).filter(|timeout| !timeout.is_zero());
    let RunArgs {
        stdin, tty, quiet, ..
    } = *arguments;
    let streams = StreamArgs {
        container: Some(container.clone()),
        stdin,
        tty,
        quiet,
    };
    if pod["metadata"]["annotations"][CONTAINER_OPTIONS] == foreground_options(&container) {
        // No prompt is missed, so the hint to press enter is not needed.
        let streams = StreamArgs {
            quiet: true,
            ..streams
        };
        return foreground::run(session, pod, &streams, &arguments.detach_keys, timeout).await;
    }

    let is_running = foreground::wait_for_start(session, pod, &container, timeout).await?;
    if is_running && stdin {
        foreground::attach(session, pod, &streams, &arguments.detach_keys).await?;
    } else {
        // Unlike an attached stream, the log also has what the container has written so far.
        logs::continue_container(session, pod, &container, true, &mut 0).await?;
    }
    if arguments.leave_stdin_open || pod["spec"]["restartPolicy"] == "Always" {
        return Ok(());
    }
    foreground::wait_for_exit(session, pod, &container).await
}

/// Deletes the created objects, but no others that have replaced them.
async fn remove(
    session: &CliSession,
    arguments: &RunArgs,
    created: &[(ObjectRef, Value)],
) -> Result<()> {
    let removal = &arguments.removal;
    let propagation = delete::parse_cascade(&removal.cascade)?;
    // As in `delete`, a grace period of 0 needs --force.
    let grace_period = (removal.grace_period >= 0).then_some(removal.grace_period.max(1));
    let mut errors = Vec::new();
    let mut deleted = Vec::new();
    for (target, object) in created {
        let uid = text_at(object, "/metadata/uid");
        let options = DeleteOptions {
            precondition: Precondition {
                uid: Some(uid.to_owned()),
                resource_version: None,
            },
            grace_period_seconds: if removal.force { Some(0) } else { grace_period },
            propagation: Some(propagation),
            dry_run: false,
        };
        match session.client.delete_object(target, &options).await {
            Ok(_) => deleted.push((target, uid)),
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => errors.push(session.connection_error(error.into())),
        }
    }
    for (target, uid) in deleted {
        if !arguments.quiet {
            print_line(&format!(
                "{} \"{}\" deleted",
                target.resource.kind.to_lowercase(),
                target.key.name
            ))?;
        }
        if removal.wait == Some(true) {
            let timeout = Some(removal.timeout).filter(|timeout| !timeout.is_zero());
            delete::wait_until_deleted(session, target, Some(uid), timeout).await?;
        }
    }
    Error::all(errors)
}

// === impl RunArgs ===

impl RunArgs {
    fn attaches(&self) -> bool {
        self.attach.unwrap_or(self.stdin)
    }

    fn validate(&self) -> Result<()> {
        let problems = [
            (
                self.tty && !self.stdin,
                "-i/--stdin is required for containers with -t/--tty=true",
            ),
            (
                self.expose == Some(true) && self.port.is_none(),
                "--port must be set when exposing a service",
            ),
            (
                self.removal.rm == Some(true) && !self.attaches(),
                "--rm should only be used for attached containers",
            ),
            (
                self.attaches() && self.generated.dry_run != DryRun::None,
                "--dry-run=[server|client] can't be used with attached containers options (--attach, --stdin, or --tty)",
            ),
        ];
        problems
            .into_iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(()), |(_, text)| message(text))
    }
}
