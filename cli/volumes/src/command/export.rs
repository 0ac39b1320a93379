//! `orlop volume export`: copies a volume to a directory, an archive or stdout.
//!
//! The destination gets its name only when the copy is complete and verified. An archive on stdout
//! gets its end marker only then.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_typed::object::Object as _;
use api_typed::storage::bound_volume_name;
use api_typed::volume_transfer::IMPORTING;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use image_commands::command_error;
use k8s_openapi::api::core::v1::Pod;
use kubectl::client_config::CliSession;
use kubectl::confirmation::confirm;
use kubectl::help::examples;
use kubectl::{RunningCommand, report};

use crate::archive::{self, Packer, Summary};
use crate::claims;
use crate::frames::MAX_PAYLOAD;
use crate::meter::{self, Metered};
use crate::operation::{Contents, Operation};
use crate::pod::FilesPod;
use crate::volume::Volume;

/// Copy the files of a volume to a directory or a tar archive
///
/// The pods that write to the volume are stopped meanwhile, so that the copy is consistent. An
/// archive keeps all owners; a directory keeps them only if you are root.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Save the data of the service db", "orlop volume export db:/var/lib/mysql db.tar -n shop"),
    ("Copy a claim while it is in use", "orlop volume export uploads ./uploads --live -n shop"),
]))]
pub struct ExportArgs {
    /// Name of a claim, or SERVICE:PATH for the volume that a service mounts at that path
    volume: String,
    /// New file that ends with .tar, .tar.gz or .tgz, new or empty directory, or `-` for an archive
    /// on stdout
    destination: PathBuf,
    /// Stop pods without asking
    #[arg(short, long)]
    yes: bool,
    /// Let the pods run. The copy of a database is then usually damaged
    #[arg(long)]
    live: bool,
}

/// Local file or directory that is written under a temporary name.
struct Destination {
    path: PathBuf,
    partial: PathBuf,
    /// `None` for a directory.
    archive: Option<File>,
    is_compressed: bool,
}

/// Runs `orlop volume export`.
pub fn run<'a>(arguments: &'a ExportArgs, session: &'a CliSession) -> RunningCommand<'a> {
    Box::pin(async move { export(arguments, session).await.map_err(command_error) })
}

async fn export(arguments: &ExportArgs, session: &CliSession) -> Result<()> {
    let CliSession {
        client, namespace, ..
    } = session;
    let volume = Volume::find(client, namespace, &arguments.volume).await?;
    let name = volume.claim.as_str();
    let claim = claims::find(client, namespace, name).await?;
    let claim = claim.with_context(|| {
        format!(
            "the namespace {namespace} has no claim {name}; `orlop get pvc -A` lists all claims"
        )
    })?;
    ensure!(
        bound_volume_name(&claim).is_some(),
        "the claim {name} has no volume yet"
    );
    ensure!(
        claim.annotation(IMPORTING).is_none(),
        "the import into the claim {name} is unfinished; repeat it, or give it up with `orlop \
         volume import {name} --abort -n {namespace}`"
    );

    let path = &arguments.destination;
    let destination = if path == Path::new("-") {
        ensure!(
            !io::stdout().is_terminal(),
            "stdout is a terminal; redirect it, or name a file"
        );
        None
    } else {
        Some(
            Destination::create(path)
                .with_context(|| format!("cannot export to {}", path.display()))?,
        )
    };

    let ready = claims::ready_users(client, namespace, name).await?;
    let service = volume.service.as_ref();
    let pod = if arguments.live {
        FilesPod::start(client, namespace, &[name], service).await?
    } else {
        FilesPod::start_exclusive(client, namespace, name, service).await?
    };
    let copy = async {
        let inspect = Operation::Inspect {
            directory: volume.directory.clone(),
        };
        let contents: Contents = pod.ask(name, &inspect).await?;
        if !arguments.live {
            stop_writers(session, name, arguments.yes).await?;
        }

        report!("Copying from the claim {name}");
        let mut advance = meter::start(name.to_owned(), contents.directory.bytes);
        let receive = move |input: &mut dyn Read| {
            let mut input = Metered {
                input,
                advance: &mut advance,
            };
            match destination {
                Some(destination) => destination.fill(&mut input),
                None => copy_archive(&mut input, &mut io::stdout().lock()),
            }
        };
        let export = Operation::Export {
            directory: volume.directory.clone(),
        };
        pod.run(name, &export, |_| Ok(()), receive).await
    };
    let result = copy.await;
    pod.close().await;

    let summary = result.with_context(|| format!("cannot export the claim {name}"))?;
    report!("Exported and verified {summary} from the claim {name}");
    if !arguments.live {
        claims::wait_for_users(client, namespace, name, ready).await?;
    }
    Ok(())
}

async fn stop_writers(session: &CliSession, claim: &str, is_confirmed: bool) -> Result<()> {
    let mut writers = claims::users(&session.client, &session.namespace, claim).await?;
    writers.retain(|pod| writes_to(pod, claim));
    claims::check_stoppable(&writers)?;
    if !writers.is_empty() && !is_confirmed {
        for pod in &writers {
            report!(
                "warning: pod/{} is stopped during the export, unless you add --live",
                pod.name()
            );
        }
        confirm("Continue?", "no pod was stopped").await?;
    }
    claims::stop(&session.client, &writers).await
}

fn writes_to(pod: &Pod, claim: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let is_claim = |name: &str| {
        let volume = spec
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == name);
        match volume.and_then(|volume| volume.persistent_volume_claim.as_ref()) {
            Some(source) => source.claim_name == claim,
            // The claim of an ephemeral volume is named after its pod.
            None => format!("{}-{name}", pod.name()) == claim,
        }
    };

    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.read_only != Some(true) && is_claim(&mount.name))
}

/// Copies an archive entry by entry, which validates its paths and delays its end marker.
fn copy_archive(input: &mut dyn Read, output: &mut dyn Write) -> io::Result<Summary> {
    let mut output = BufWriter::with_capacity(MAX_PAYLOAD, output);
    let mut packer = Packer::new(&mut output);
    let mut summary = Summary::default();
    archive::read(input, &mut |entry, content| {
        summary.add(entry);
        packer.write(entry, content)
    })?;
    packer.finish()?;
    output.flush()?;
    Ok(summary)
}

/// Removes a file or directory, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

// === impl Destination ===

impl Destination {
    fn create(path: &Path) -> Result<Self> {
        let name = path
            .file_name()
            .context("name a new file or directory")?
            .to_string_lossy();
        let is_compressed = name.ends_with(".tar.gz") || name.ends_with(".tgz");
        let is_archive = is_compressed || name.ends_with(".tar");
        if path.try_exists()? {
            let is_empty = !is_archive && path.is_dir() && path.read_dir()?.next().is_none();
            ensure!(
                is_empty && !path.is_symlink(),
                "it exists; remove it, or choose another name"
            );
        }

        // The name is fixed, so that a repetition removes what a killed command has left.
        let partial = path.with_file_name(format!("{name}.orlop-partial"));
        remove(&partial)?;
        let archive = if is_archive {
            Some(archive::create_private(&partial)?)
        } else {
            fs::create_dir(&partial)?;
            None
        };
        Ok(Self {
            path: path.to_owned(),
            partial,
            archive,
            is_compressed,
        })
    }

    fn fill(mut self, input: &mut dyn Read) -> io::Result<Summary> {
        let summary = match &mut self.archive {
            Some(file) if self.is_compressed => {
                let mut encoder = GzEncoder::new(file, Compression::fast());
                let summary = copy_archive(input, &mut encoder)?;
                encoder.finish()?;
                summary
            }
            Some(file) => copy_archive(input, file)?,
            None => archive::extract(input, &self.partial)?,
        };

        if let Some(file) = self.archive.take() {
            file.sync_all()?;
        }
        fs::rename(&self.partial, &self.path).map_err(archive::in_file(&self.path))?;
        Ok(summary)
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.partial) {
            report!("warning: cannot remove {}: {error}", self.partial.display());
        }
    }
}
