//! `RUN`.

use std::path::PathBuf;

use builder_core::{MountKind, Run};
use bytes::Bytes;
use cri::build::{StepConfig, StepExit};
use futures::StreamExt;
use futures::channel::mpsc;
use image_store::ContentStore;
use memchr::memmem;
use oci::Digest;

use crate::build::{Build, Snapshot};
use crate::cache::{Lease, key_of};
use crate::error::{BuildError, Cannot, Result};
use crate::events::StepReport;
use crate::mounts;

/// Maximum number of chunks of output that wait for the client.
const QUEUED_OUTPUT: usize = 16;
/// Parts of the messages with which programs and the runtime fail at the limits of a user
/// namespace. Linux answers `EINVAL` for an ID that it does not have.
const USER_NAMESPACE_ERRORS: [&str; 4] = [
    "Invalid argument",
    "invalid argument",
    "mknod",
    "only the users and groups",
];

/// Returns the digests of what the command reads through bind mounts, and one more if it has no
/// user namespace.
pub async fn inputs(build: &Build, run: &Run) -> Result<Vec<Digest>> {
    // In a user namespace, a command can succeed with other owners than it was to set.
    let mut digests = Vec::from_iter(
        build
            .pod
            .id_mapping()
            .is_none()
            .then(|| key_of(&["host users"])),
    );
    for mount in &run.mounts {
        let MountKind::Bind { from, path, .. } = &mount.kind else {
            continue;
        };
        // Reading a whole image takes long, and hardly ever finds that another one has the same
        // files.
        digests.push(if path == "/" && from.context_name().is_none() {
            build.snapshot(from).await?.key
        } else {
            build.checksum(from, layers::Source::literal(path)).await?
        });
    }
    Ok(digests)
}

/// Runs the command, and returns a temporary layer with its changes.
pub async fn run(
    build: &Build,
    run: &Run,
    parent: &Snapshot,
    report: &StepReport,
) -> Result<PathBuf> {
    let layers = build.layers(parent).await?;
    ContentStore::check_layer_count(layers.len()).map_err(BuildError::new)?;
    let mut mounts = mounts::prepare(build, run, report).await?;
    let targets: Vec<PathBuf> = mounts
        .mounts
        .iter()
        .map(|mount| mount.target.clone())
        .collect();
    let changes = build.lease.temporary();
    let config = StepConfig {
        layers: layers.clone(),
        changes: changes.clone(),
        args: run.args.clone(),
        env: environment(build, run)?,
        user: run.user.clone(),
        working_dir: run.working_dir.clone(),
        mounts: std::mem::take(&mut mounts.mounts),
        without_network: run.without_network,
    };
    execute(build, run, config, report).await?;
    build.lease.discard(mounts.scratch.clone());
    drop(mounts);

    let mapping = build.pod.id_mapping();
    let finish = move |lease: &Lease| {
        layers::normalize(&changes, &layers, mapping, &targets, &lease.budget)?;
        Ok(changes)
    };
    build.lease.blocking(finish).await
}

async fn execute(build: &Build, run: &Run, config: StepConfig, report: &StepReport) -> Result<()> {
    let layers = config.layers.clone();
    let (sender, receiver) = mpsc::channel(QUEUED_OUTPUT);
    let mut closer = sender.clone();
    let command = async {
        let exit = build.pod.run(config, sender).await;
        // The output ends with the command, also if the runtime still has a sender.
        closer.close_channel();
        exit
    };
    let mut has_namespace_error = false;
    let output = receiver.map(|chunk: Bytes| {
        has_namespace_error |= is_user_namespace_error(&chunk);
        chunk
    });
    let (exit, ()) = tokio::join!(command, report.forward(output));

    let Err(mut error) = exit
        .cannot("run the command")
        .and_then(|exit| check_exit(build, exit, run))
    else {
        return Ok(());
    };
    if build.pod.id_mapping().is_some() {
        let is_reported =
            has_namespace_error || is_user_namespace_error(error.0.message.as_bytes());
        let advice = user_namespace_advice(build, layers, is_reported).await;
        error.0.message.extend(advice);
    }
    Err(error)
}

fn is_user_namespace_error(text: &[u8]) -> bool {
    USER_NAMESPACE_ERRORS
        .iter()
        .any(|part| memmem::find(text, part.as_bytes()).is_some())
}

/// Returns an addition to the error of a command, if its messages or its files suggest that the
/// user namespace is the cause.
async fn user_namespace_advice(
    build: &Build,
    layers: Vec<PathBuf>,
    is_reported: bool,
) -> Option<String> {
    let find = move |lease: &Lease| {
        let mut results = layers
            .iter()
            .rev()
            .map(|layer| layers::find_unmapped_owner(layer, &lease.budget));
        Ok(results.find_map(|result| result.transpose()).transpose()?)
    };
    // An error here must not replace the error of the command.
    let file = match build.lease.blocking(find).await {
        Ok(file) => file,
        Err(_) => {
            // The error could quote a file name that contains a secret.
            tracing::debug!("cannot search for files with unmapped owners; giving no example");
            None
        }
    };

    let example = match file {
        Some(path) => format!(", such as the owner of /{}", path.display()),
        None if is_reported => String::new(),
        None => return None,
    };
    Some(format!(
        "; the build has a user namespace, in which commands cannot create devices, or use users and groups above \
         65535{example}. If this one has to, add --host-users, or set build.privileged: true in the \
         Compose file"
    ))
}

fn environment(build: &Build, run: &Run) -> Result<Vec<(String, String)>> {
    let mut env = [run.env.as_slice(), run.proxy_env.as_slice()].concat();
    for variable in &run.secret_env {
        let Some(value) = build.secrets.get(&variable.id) else {
            continue;
        };
        let Some(value) = std::str::from_utf8(value)
            .ok()
            .filter(|value| !value.contains('\0'))
        else {
            let id = &variable.id;
            return Err(BuildError::new(format!(
                "secret {id:?} is not text; mount it as a file instead"
            )));
        };
        env.retain(|(name, _)| *name != variable.name);
        env.push((variable.name.clone(), value.to_owned()));
    }
    Ok(env)
}

fn check_exit(build: &Build, exit: StepExit, run: &Run) -> Result<()> {
    if exit.code == 0 {
        return Ok(());
    }
    let command: String = run.args.join(" ").chars().take(1000).collect();
    let hint = if exit.oom_killed {
        format!("; it ran out of memory: {}", build.pod.memory_advice())
    } else {
        String::new()
    };
    let code = exit.code;
    Err(BuildError::new(format!(
        "process {command:?} did not complete successfully: exit code: {code}{hint}"
    )))
}
