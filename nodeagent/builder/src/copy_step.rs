//! `COPY`, `ADD` and `WORKDIR`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use build_protocol::Event;
use builder_core::{CopyFiles, CopySource, Mkdir};
use layers::{CopyOptions, Metadata, Selection, Time, Tree};
use oci::Digest;

use crate::build::{Build, Files, Snapshot};
use crate::cache::{Lease, key_of};
use crate::download::{Downloaded, download};
use crate::error::Result;
use crate::events::StepReport;

/// What a `COPY` reads.
#[derive(Default)]
pub struct Inputs {
    pub digests: Vec<Digest>,
    /// For each source, its download if the cache key has needed it.
    downloads: Vec<Option<Downloaded>>,
    /// Destination, if `--link` applies.
    link: Option<String>,
}

/// Directory with one file.
struct SingleFile {
    name: PathBuf,
    metadata: Metadata,
    content: Content,
}

enum Content {
    Text(String),
    File(PathBuf),
}

/// Source that is ready to be copied.
struct Prepared {
    /// `None` for a file of the file system that the instruction names.
    file: Option<SingleFile>,
    selection: Selection,
    unpack: bool,
}

impl Tree for SingleFile {
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        if path.as_os_str().is_empty() {
            return Ok(Some(Metadata::directory(0o755, self.metadata.mtime)));
        }
        Ok((path == self.name).then(|| self.metadata.clone()))
    }

    fn read_dir(&self, _path: &Path) -> io::Result<Vec<OsString>> {
        Ok(vec![self.name.clone().into()])
    }

    fn open(&self, _path: &Path) -> io::Result<Box<dyn Read + '_>> {
        Ok(match &self.content {
            Content::Text(text) => Box::new(text.as_bytes()),
            Content::File(path) => Box::new(File::open(path)?),
        })
    }
}

fn query(copy: &CopyFiles, pattern: &str) -> layers::Source {
    let path = pattern.to_owned();
    let excludes = copy.exclude.clone();
    layers::Source {
        path,
        wildcards: true,
        parents: copy.parents,
        excludes,
    }
}

/// Whether the layer is the same on top of any file system. Names of owners are looked up in the stage.
pub fn is_independent(copy: &CopyFiles, inputs: &Inputs) -> bool {
    inputs.link.is_some()
        && copy
            .chown
            .iter()
            .flat_map(|owner| owner.chars())
            .all(|c| c.is_ascii_digit() || c == ':')
}

/// Returns the destination, if `--link` applies. See [`layers::link_destination`].
async fn link_destination(
    build: &Build,
    copy: &CopyFiles,
    parent: &Snapshot,
) -> Result<Option<String>> {
    let destination = copy.destination.clone();
    if !copy.link || destination == "/" {
        return Ok(copy.link.then_some(destination));
    }

    // The base image has to be unpacked for it, so the result is remembered.
    let key = key_of(&["link", parent.key.as_str(), &destination]);
    let record = key.clone();
    if let Some(known) = build
        .lease
        .blocking(move |lease| Ok(lease.record(&record)))
        .await?
    {
        return Ok(known);
    }

    let lower = build.layers(parent).await?;
    let find = move |lease: &Lease| {
        let found = layers::link_destination(&destination, &lower)?;
        lease.set_record(&key, &found).map(|()| found)
    };
    build.lease.blocking(find).await
}

/// Returns the inputs. A URL without a checksum is downloaded for that.
pub async fn inputs(
    build: &Build,
    copy: &CopyFiles,
    parent: &Snapshot,
    report: &StepReport,
) -> Result<Inputs> {
    let link = link_destination(build, copy, parent).await?;
    let digests = Vec::from_iter(link.as_deref().map(|destination| key_of(&[destination])));
    let mut inputs = Inputs {
        digests,
        downloads: Vec::new(),
        link,
    };
    for source in &copy.sources {
        let mut downloaded = None;
        match source {
            CopySource::Path { pattern, .. } => {
                inputs
                    .digests
                    .push(build.checksum(&copy.from, query(copy, pattern)).await?);
            }
            CopySource::Url {
                url,
                checksum: None,
                ..
            } => {
                let file = download(&build.lease, build.pod.as_ref(), url, None, report).await?;
                inputs.digests.push(downloaded.insert(file).digest.clone());
            }
            CopySource::Url { .. } | CopySource::Inline { .. } => {}
        }
        inputs.downloads.push(downloaded);
    }
    Ok(inputs)
}

/// Copies the sources into a temporary layer.
pub async fn copy(
    build: &Build,
    copy: &CopyFiles,
    inputs: Inputs,
    parent: &Snapshot,
    report: &StepReport,
) -> Result<PathBuf> {
    let options = CopyOptions {
        destination: inputs.link.as_ref().unwrap_or(&copy.destination).clone(),
        chown: copy.chown.clone(),
        chmod: copy.chmod.clone(),
        link: inputs.link.is_some(),
    };
    let needs_lower = !is_independent(copy, &inputs);
    let lower = async {
        if needs_lower {
            build.layers(parent).await
        } else {
            Ok(Vec::new())
        }
    };
    let (lower, (files, sources)) = tokio::try_join!(lower, prepare(build, copy, inputs, report))?;

    let write = move |lease: &Lease| {
        files.read(|tree| {
            let sources: Vec<_> = (sources.iter())
                .map(
                    |Prepared {
                         file,
                         selection,
                         unpack,
                     }| {
                        let tree = file.as_ref().map_or(tree, |file| file as &dyn Tree);
                        layers::CopySource {
                            tree,
                            selection,
                            unpack: *unpack,
                        }
                    },
                )
                .collect();
            let target = lease.temporary();
            let unknown_owner = layers::copy(&sources, &options, &lower, &target, &lease.budget)?;
            Ok((target, unknown_owner))
        })
    };
    let (target, unknown_owner) = build.lease.blocking(write).await?;

    if let Some(cause) = unknown_owner {
        let warning = format!(
            "{cause}, so --chown ignores that name; create it in an earlier step, or use a number"
        );
        build
            .events
            .send(Event::Warning(build.secrets.mask(&warning)))
            .await;
    }
    Ok(target)
}

async fn prepare(
    build: &Build,
    copy: &CopyFiles,
    inputs: Inputs,
    report: &StepReport,
) -> Result<(Files, Vec<Prepared>)> {
    let mut files = Files::Layers(Vec::new());
    let mut prepared = Vec::new();
    for (source, downloaded) in copy.sources.iter().zip(inputs.downloads) {
        let (name, metadata, content, unpack) = match source {
            CopySource::Path { pattern, unpack } => {
                let selection;
                (files, selection) = build
                    .select(&copy.from, query(copy, pattern), report)
                    .await?;
                prepared.push(Prepared {
                    file: None,
                    selection,
                    unpack: *unpack,
                });
                continue;
            }
            CopySource::Inline { name, content } => {
                let mtime = Time {
                    seconds: jiff::Timestamp::now().as_second(),
                    nanos: 0,
                };
                (
                    name,
                    Metadata::file(0o644, content.len() as u64, mtime),
                    Content::Text(content.clone()),
                    false,
                )
            }
            CopySource::Url {
                url,
                name,
                checksum,
                unpack,
            } => {
                let file = match downloaded {
                    Some(file) => file,
                    None => {
                        download(
                            &build.lease,
                            build.pod.as_ref(),
                            url,
                            checksum.as_ref(),
                            report,
                        )
                        .await?
                    }
                };
                let mtime = Time {
                    seconds: file.mtime,
                    nanos: 0,
                };
                (
                    name,
                    Metadata::file(0o600, file.size, mtime),
                    Content::File(file.path),
                    *unpack,
                )
            }
        };
        let file = SingleFile {
            name: name.into(),
            metadata,
            content,
        };
        let selection = layers::select(&file, &layers::Source::literal(name), &build.lease.budget)?;
        prepared.push(Prepared {
            file: Some(file),
            selection,
            unpack,
        });
    }
    Ok((files, prepared))
}

/// Returns a temporary layer with the directory. `None` if that exists.
pub async fn mkdir(build: &Build, mkdir: &Mkdir, parent: &Snapshot) -> Result<Option<PathBuf>> {
    let lower = build.layers(parent).await?;
    let Mkdir { path, chown } = mkdir.clone();
    let create = move |lease: &Lease| {
        let target = lease.temporary();
        Ok(
            layers::create_directory(&path, chown.as_deref(), &lower, &target, &lease.budget)?
                .then_some(target),
        )
    };
    build.lease.blocking(create).await
}
