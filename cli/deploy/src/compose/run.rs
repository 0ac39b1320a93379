//! `compose run`: runs a command in a new pod with the settings of a service.

mod objects;
mod pod;
mod settings;

use std::time::Duration;

use clap::Args;
use client::ClientError;
use client::core::object::RestMapping;
use client::core::writes::{PatchType, Precondition};
use client::params::{DeleteOptions, Patch, WriteParams};
use image_commands::command_error;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::client_config::{CliSession, GlobalArgs, text_at};
use kubectl::error::{Error, Result, message};
use kubectl::exec::{DetachKeys, StreamArgs};
use kubectl::help::examples;
use kubectl::printers::print_line;
use kubectl::signals::Signals;
use kubectl::{foreground, pod_lookup, report};
use serde_json::{Value, json};

use self::settings::Settings;
use super::deployed::{ONE_OFF_LABEL, TerminalArgs, find_service, service_and_command};
use crate::project::ProjectArgs;

/// Run a command in a new pod with the image, variables, volumes and networks of a service
///
/// The settings come from the Compose file, also if it is not deployed. Without a file, they come
/// from the deployed App.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Run a command, and delete its pod afterwards", "orlop compose run --rm web python manage.py check"),
    ("Open a shell as root", "orlop compose run --rm --user root --entrypoint sh web"),
]))]
pub struct RunArgs {
    /// Service, and the command with its arguments. Default: the command of the service
    #[arg(
        value_name = "SERVICE [COMMAND]",
        required = true,
        trailing_var_arg = true
    )]
    words: Vec<String>,
    /// Delete the pod afterwards, unless the connection breaks while the command may still run
    #[arg(long)]
    rm: bool,
    /// Print the name of the pod when it has started, and leave it running
    #[arg(short, long, conflicts_with = "rm")]
    detach: bool,
    /// Name of the pod. Default: SERVICE-run- and a random suffix
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Command line to use instead of the entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Variable for the command; can be repeated. Whoever may read pods can see its value
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Directory to run the command in
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// User to run the command as, by name or number
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Run the command also if the services that it depends on are not deployed; they are never
    /// started
    #[arg(long)]
    no_deps: bool,
    /// No effect: the image is always built if its files have changed
    #[arg(long)]
    build: bool,
    /// Ask for no confirmation of files from outside the project, or of access to the node
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    terminal: TerminalArgs,
}

/// Runs `compose run`, and exits with the status of the command.
pub async fn run(
    arguments: &RunArgs,
    project: &ProjectArgs,
    connection: &GlobalArgs,
) -> Result<()> {
    let settings = Box::pin(settings::read(arguments, project, connection))
        .await
        .map_err(command_error)?;
    let Settings {
        session,
        app,
        spec,
        secrets,
    } = &settings;
    let tty = !arguments.detach && arguments.terminal.has_tty();
    let id = format!("{:08x}", rand::random::<u32>());
    let mut pod = pod::one_off(app.as_ref(), spec, arguments, tty, &id)?;
    let owner = find_service(spec, service_and_command(&arguments.words).0)?;
    let dependents = objects::dependents(&pod, &owner, spec, secrets);
    if !dependents.is_empty() {
        // They need the UID of the pod as their owner, and the pod must not start without them.
        pod["spec"]["schedulingGates"] = json!([{"name": ONE_OFF_LABEL}]);
    }
    create_claims(&settings, &pod).await?;

    // Signals are caught from here on, but do not cancel the creation: its result says what must be
    // deleted.
    let mut signals = Signals::new()?;
    let client = &session.client;
    let namespace = session.namespace.as_str();
    let pod = create(session, &pod_lookup::resource(), &pod).await?;
    let name = text_at(&pod, "/metadata/name");
    let mut may_run = false;
    let command = async {
        create_dependents(session, &pod, dependents).await?;
        follow(&settings, arguments, &pod, tty, &mut may_run).await
    };
    let (result, is_interrupted) = tokio::select! {
        result = command => (result, false),
        status = signals.next() => (Err(Error::Exit(status)), true),
    };

    // A broken connection must not kill the command, which may be a migration.
    let lacks_status = result
        .as_ref()
        .is_err_and(|error| !matches!(error, Error::Exit(_)));
    if lacks_status && (may_run || !arguments.rm) {
        report!(
            "The pod is kept, because the command may still run. To follow it: orlop logs -f {name} -n {namespace}"
        );
        report!("To stop it and delete the pod: orlop delete pod {name} -n {namespace}");
        return result;
    }

    // As in Docker, an interrupt ends the command. Only the deletion of a pod does that.
    if !arguments.rm && !is_interrupted {
        return result;
    }
    let precondition = Precondition {
        uid: Some(text_at(&pod, "/metadata/uid").to_owned()),
        resource_version: None,
    };
    let target = pod_lookup::target(&pod);
    let options = DeleteOptions {
        precondition,
        ..DeleteOptions::default()
    };
    let deleted = tokio::select! {
        deleted = client.delete_object(&target, &options) => match deleted {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        },
        _ = signals.next() => message(format!("interrupted; the pod {name} may still exist")),
    };
    Error::all(
        [result, deleted]
            .into_iter()
            .filter_map(Result::err)
            .collect(),
    )
}

async fn create(
    session: &CliSession,
    resource: &RestMapping,
    object: &Value,
) -> Result<Value, ClientError> {
    session
        .client
        .create_object(
            resource,
            Some(&session.namespace),
            object,
            &WriteParams::default(),
        )
        .await
}

/// Creates the claims of volumes that are not deployed. They stay, and a later deployment uses
/// them.
async fn create_claims(settings: &Settings, pod: &Value) -> Result<()> {
    let Settings {
        session, app, spec, ..
    } = settings;
    let resource = RestMapping::of::<PersistentVolumeClaim>();
    for claim in objects::new_claims(pod, spec, app.as_ref().map(|app| &app.spec)) {
        match create(session, &resource, claim).await {
            Ok(_) => report!(
                "persistentvolumeclaim/{} created",
                text_at(claim, "/metadata/name")
            ),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Creates the objects that the pod owns, and then removes its scheduling gate.
async fn create_dependents(
    session: &CliSession,
    pod: &Value,
    dependents: Vec<(RestMapping, Value)>,
) -> Result<()> {
    if dependents.is_empty() {
        return Ok(());
    }
    let metadata = &pod["metadata"];
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]});
    for (resource, mut object) in dependents {
        object["metadata"]["ownerReferences"] = json!([owner]);
        create(session, &resource, &object).await?;
    }

    let patch = Patch::new(PatchType::Merge, json!({"spec": {"schedulingGates": null}}));
    session
        .client
        .patch_object(&pod_lookup::target(pod), &patch)
        .await?;
    Ok(())
}

/// Waits for the command. Sets `may_run` unless the pod shows that the command has not started, or
/// has ended.
async fn follow(
    settings: &Settings,
    arguments: &RunArgs,
    pod: &Value,
    tty: bool,
    may_run: &mut bool,
) -> Result<()> {
    let session = &settings.session;
    let container = text_at(pod, "/spec/containers/0/name");
    let timeout = Duration::from_secs(settings.spec.rollout.progress_deadline_seconds.into());
    let started = foreground::wait_for_start(session, pod, container, Some(timeout)).await;
    *may_run = !matches!(started, Ok(false) | Err(Error::Message(_)));
    let is_running = started?;

    if !arguments.detach {
        let stdin = arguments.terminal.interactive;
        let streams = StreamArgs {
            container: Some(container.to_owned()),
            stdin,
            tty,
            quiet: true,
        };
        return foreground::run(
            session,
            pod,
            &streams,
            &DetachKeys::default(),
            Some(timeout),
        )
        .await;
    }

    print_line(text_at(pod, "/metadata/name"))?;
    if is_running {
        return Ok(());
    }
    foreground::wait_for_exit(session, pod, container).await
}
