//! `orlop volume import`: fills a volume from a directory, an archive or stdin.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Seek as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use api::quantity::Quantity;
use api_typed::annotations::AUTO_EXPAND;
use api_typed::object::Object as _;
use api_typed::storage::bound_volume_name;
use api_typed::volume_transfer::IMPORTING;
use clap::Args;
use flate2::bufread::MultiGzDecoder;
use image_commands::command_error;
use kubectl::client_config::CliSession;
use kubectl::help::examples;
use kubectl::{RunningCommand, report};
use serde_json::json;

use crate::archive::{self, Summary};
use crate::claims;
use crate::frames::MAX_PAYLOAD;
use crate::import::{Import, Source, measure, set_lock};
use crate::operation::Operation;
use crate::pod::FilesPod;
use crate::volume::Volume;

const COMMAND: &str = "orlop volume import";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Replace the files of a volume with a directory or a tar archive
///
/// Owners, modes, times and links are kept. The claim is created or enlarged as needed, and its
/// pods are stopped meanwhile. The present files stay until the copy is complete and verified. If
/// the import is interrupted, repeat it.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Fill the claim uploads from a directory", "orlop volume import uploads ./uploads -n shop"),
    ("Replace the data of the service db", "orlop volume import db:/var/lib/mysql db.tar -n shop"),
]))]
pub struct ImportArgs {
    /// Name of a claim, or SERVICE:PATH for the volume that a service mounts at that path
    volume: String,
    /// Directory, tar archive (optionally compressed with gzip), or `-` for an archive on stdin
    #[arg(required_unless_present = "abort")]
    source: Option<PathBuf>,
    /// Amount of data to make room for, such as 20Gi. Default: it is measured, for which stdin is
    /// saved in a temporary file
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<u64>,
    /// Replace data and stop pods without asking
    #[arg(short, long)]
    yes: bool,
    /// Give up an interrupted import, so that pods can use the claim again
    #[arg(long, conflicts_with_all = ["source", "size"])]
    abort: bool,
}

/// Runs `orlop volume import`.
pub fn run<'a>(arguments: &'a ImportArgs, session: &'a CliSession) -> RunningCommand<'a> {
    Box::pin(async move {
        let found = Volume::find(&session.client, &session.namespace, &arguments.volume).await;
        let volume = found.map_err(command_error)?;
        let result = match &arguments.source {
            Some(path) => import(arguments, session, &volume, path).await,
            None => abort(session, &volume).await,
        };
        result.map_err(command_error)
    })
}

async fn import(
    arguments: &ImportArgs,
    session: &CliSession,
    volume: &Volume,
    path: &Path,
) -> Result<()> {
    let CliSession {
        client, namespace, ..
    } = session;
    let name = &volume.claim;
    let opened = open(path, arguments.size).await;
    let (source, expected) = opened.with_context(|| format!("cannot read {}", path.display()))?;

    if claims::find(client, namespace, name).await?.is_none() {
        let claim = serde_json::from_value(json!({
            "metadata": {"name": name, "annotations": {AUTO_EXPAND: "true", IMPORTING: COMMAND}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        }))?;
        claims::create(client, namespace, &claim, expected.space()).await?;
        report!("persistentvolumeclaim/{name} created in the namespace {namespace}");
    }

    let ready = claims::ready_users(client, namespace, name).await?;
    let import = Import {
        client,
        namespace,
        volume,
        expected,
        command: COMMAND,
        is_confirmed: arguments.yes,
    };
    let finish = async {
        let summary = import.run(source).await?;
        set_lock(client, namespace, name, None).await?;
        report!("Imported and verified {summary} in the claim {name}");
        anyhow::Ok(())
    };
    let Err(error) = finish.await else {
        return claims::wait_for_users(client, namespace, name, ready).await;
    };

    match claims::find(client, namespace, name).await {
        Ok(Some(claim)) if claim.annotation(IMPORTING).is_none() => Err(error),
        _ => bail!(
            "{error:#}; so that pods can use the claim, repeat the import, or give it up with \
             `{COMMAND} {name} --abort -n {namespace}`"
        ),
    }
}

async fn abort(session: &CliSession, volume: &Volume) -> Result<()> {
    let CliSession {
        client, namespace, ..
    } = session;
    let name = &volume.claim;
    let claim = claims::find(client, namespace, name).await?;
    let claim = claim.with_context(|| format!("the namespace {namespace} has no claim {name}"))?;

    if bound_volume_name(&claim).is_some() {
        let pod =
            FilesPod::start_exclusive(client, namespace, name, volume.service.as_ref()).await?;
        let recovered = pod.ask::<bool>(name, &Operation::Recover).await;
        pod.close().await;
        if recovered? {
            report!("The import had begun to replace the files, so it was completed");
        }
    }
    set_lock(client, namespace, name, None).await?;
    report!("Pods can use the claim {name} again");
    Ok(())
}

/// Opens and measures a source. So most unreadable sources are refused before any pod is stopped.
async fn open(path: &Path, size: Option<u64>) -> Result<(Source, Summary)> {
    let declared = size.map(|bytes| Summary { files: 0, bytes });
    let is_stdin = path == Path::new("-");
    if !is_stdin && path.is_dir() {
        let expected = match declared {
            Some(declared) => declared,
            None => measure(directory_source(path.to_owned())).await?,
        };
        return Ok((directory_source(path.to_owned()), expected));
    }

    let mut stream: Box<dyn Read + Send> = if is_stdin {
        ensure!(
            !io::stdin().is_terminal(),
            "stdin is a terminal; redirect it, or name a file"
        );
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path)?)
    };
    if let Some(declared) = declared {
        return Ok((archive_source(stream), declared));
    }

    let mut file = if !is_stdin && path.is_file() {
        File::open(path)?
    } else {
        let save = move || -> io::Result<File> {
            let mut file = tempfile::tempfile()?;
            io::copy(&mut stream, &mut file)?;
            file.rewind()?;
            Ok(file)
        };
        let saved = tokio::task::spawn_blocking(save).await?;
        saved.context("cannot save it in a temporary file, which --size avoids")?
    };
    let expected = measure(archive_source(Box::new(file.try_clone()?))).await?;
    file.rewind()?;
    Ok((archive_source(Box::new(file)), expected))
}

fn directory_source(path: PathBuf) -> Source {
    Box::new(move |visit| archive::walk(&path, visit))
}

fn archive_source(input: Box<dyn Read + Send>) -> Source {
    Box::new(move |visit| {
        let mut input = BufReader::with_capacity(MAX_PAYLOAD, input);
        if input.fill_buf()?.starts_with(&GZIP_MAGIC) {
            archive::read(&mut MultiGzDecoder::new(input), visit)
        } else {
            archive::read(&mut input, visit)
        }
    })
}

fn parse_size(text: &str) -> Result<u64> {
    match text.parse::<Quantity>() {
        Ok(size) if size.value() > 0 => Ok(size.value().unsigned_abs()),
        _ => bail!("write a size such as 500Mi or 20Gi"),
    }
}
