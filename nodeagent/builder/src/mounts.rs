//! Sources of `RUN --mount`.
//!
//! A container must not be able to turn a source into a symlink (CVE-2024-23651). So a source is
//! either in layers, which never change, or a whole directory or file whose parent no container
//! sees.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use builder_core::{CacheMount, Mount, MountKind, Run, Sharing, Source};
use cri::build::{StepMount, StepMountSource};
use layers::LayerError;

use crate::build::Build;
use crate::cache::{CONTENT, Kind, Lease, SIZE, WRITE, key_of};
use crate::claims::{Claim, Want};
use crate::error::{BuildError, Cannot, Result};
use crate::events::StepReport;

/// Maximum number of directories of a cache mount with `sharing=private`.
const MAX_PRIVATE_DIRECTORIES: usize = 16;

/// Mounts of one command.
pub struct Mounts {
    pub mounts: Vec<StepMount>,
    /// Temporary directory with copies.
    pub scratch: PathBuf,
    _claim: Claim,
}

/// Prepares the mounts of a command. It waits for cache mounts that others have locked.
pub async fn prepare(build: &Build, run: &Run, report: &StepReport) -> Result<Mounts> {
    let scratch = build.lease.temporary();
    let (claim, directories) = claim_caches(build, run, report).await;
    let mut mounts = Vec::new();
    for (index, Mount { target, kind }) in run.mounts.iter().enumerate() {
        let copy = scratch.join(index.to_string()).join(CONTENT);
        let source = match kind {
            MountKind::Bind {
                from,
                path,
                read_only,
            } => bind(build, from, path, *read_only, copy, report).await?,
            MountKind::Cache(cache) => {
                let name = directories
                    .get(cache.id.as_str())
                    .cloned()
                    .unwrap_or_default();
                let path = cache_directory(build, cache, name, copy, report).await?;
                StepMountSource::Path {
                    path,
                    read_only: cache.read_only,
                }
            }
            MountKind::Secret { id, uid, gid, mode } => {
                let Some(data) = build.secrets.get(id).cloned() else {
                    continue;
                };
                StepMountSource::Secret {
                    data,
                    uid: *uid,
                    gid: *gid,
                    mode: *mode,
                }
            }
            MountKind::Tmpfs { size } => StepMountSource::Tmpfs { size: *size },
            MountKind::Script { name, content } => {
                let name = name.clone();
                let content = content.clone();
                let write = move |_: &Lease| {
                    write_script(&copy, &name, &content)
                        .cannot(WRITE)
                        .map(|()| copy)
                };
                StepMountSource::Path {
                    path: build.lease.blocking(write).await?,
                    read_only: true,
                }
            }
        };
        mounts.push(StepMount {
            source,
            target: target.into(),
        });
    }
    Ok(Mounts {
        mounts,
        scratch,
        _claim: claim,
    })
}

fn write_script(dir: &Path, name: &str, content: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join(name), content)?;
    [dir, &dir.join(name)]
        .iter()
        .try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))
}

/// Locks the cache mounts. Returns the name of the item for each id.
async fn claim_caches<'a>(
    build: &Build,
    run: &'a Run,
    report: &StepReport,
) -> (Claim, BTreeMap<&'a str, String>) {
    let mut wants: BTreeMap<&str, Want> = BTreeMap::new();
    for mount in &run.mounts {
        if let MountKind::Cache(cache) = &mount.kind {
            let count = if cache.sharing == Sharing::Private {
                MAX_PRIVATE_DIRECTORIES
            } else {
                1
            };
            let want = build
                .lease
                .want(&format!("mount/{}", key_of(&[&cache.id]).hex()), count);
            let want = wants.entry(&cache.id).or_insert(Want {
                exclusive: false,
                ..want
            });
            want.exclusive |= cache.sharing != Sharing::Shared;
        }
    }
    let (ids, wants): (Vec<&str>, Vec<Want>) = wants.into_iter().unzip();
    let announce = report.note("waiting for a cache mount that another step uses");
    let claim = build
        .lease
        .cache
        .claims
        .claim_or_announce(&wants, announce)
        .await;
    let names = claim
        .names
        .iter()
        .map(|name| name.rsplit('/').next().unwrap_or(name).to_owned());
    let directories = ids.into_iter().zip(names).collect();
    (claim, directories)
}

/// Returns the directory of a cache mount, and creates it at `copy` first if it does not exist.
async fn cache_directory(
    build: &Build,
    cache: &CacheMount,
    name: String,
    copy: PathBuf,
    report: &StepReport,
) -> Result<PathBuf> {
    let item = name.clone();
    let find = move |lease: &Lease| {
        let path = lease.find(Kind::Mount, &item);
        // The command changes the size. The file is missing if that was not measured since the last
        // use.
        if let Some(path) = &path
            && let Err(error) =
                atomic_file::ignore_not_found(fs::remove_file(path.with_file_name(SIZE)))
        {
            tracing::warn!(?path, %error, "cannot reset a cache mount's size; keeping the old size");
        }
        Ok(path)
    };
    if let Some(path) = build.lease.blocking(find).await? {
        return Ok(path);
    }
    if let Some((from, path)) = &cache.seed {
        extract(build, from, path, copy.clone(), report).await?;
    }
    let CacheMount { uid, gid, mode, .. } = *cache;
    // A copy keeps the owner and mode of its source, unless the mount names others.
    let keeps_attributes = cache.seed.is_some() && (uid, gid, mode) == (0, 0, 0o755);
    let create = move |lease: &Lease| {
        if copy.is_file() {
            return Err(BuildError::new(
                "the source of a cache mount must be a directory",
            ));
        }
        if !keeps_attributes {
            fs::create_dir_all(&copy).cannot(WRITE)?;
            std::os::unix::fs::chown(&copy, Some(uid), Some(gid)).cannot(WRITE)?;
            fs::set_permissions(&copy, Permissions::from_mode(mode)).cannot(WRITE)?;
        }
        lease.insert(Kind::Mount, &name, &copy)
    };
    build.lease.blocking(create).await
}

async fn bind(
    build: &Build,
    from: &Source,
    path: &str,
    read_only: bool,
    copy: PathBuf,
    report: &StepReport,
) -> Result<StepMountSource> {
    let layers = build.layers(&build.snapshot(from).await?).await?;
    if layers.is_empty() || !read_only {
        extract(build, from, path, copy.clone(), report).await?;
        return Ok(StepMountSource::Path {
            path: copy,
            read_only,
        });
    }
    let path = path.to_owned();
    let resolve = move |_: &Lease| {
        let stack = layers::LayerStack::open(&layers)?;
        let sub_path = layers::resolve(&stack, Path::new(&path))?;
        match layers::Tree::metadata(&stack, &sub_path)
            .cannot(format!("read {path}"))?
            .map(|metadata| metadata.kind)
        {
            Some(layers::Kind::File | layers::Kind::Directory) => {
                Ok(StepMountSource::Layers { layers, sub_path })
            }
            Some(_) => Err(not_mountable(&path)),
            None => Err(LayerError::NotFound(sub_path).into()),
        }
    };
    build.lease.blocking(resolve).await
}

fn not_mountable(path: &str) -> BuildError {
    BuildError::new(format!(
        "cannot mount {path}: it is neither a regular file nor a directory"
    ))
}

/// Copies a regular file or a directory to `target`.
async fn extract(
    build: &Build,
    from: &Source,
    path: &str,
    target: PathBuf,
    report: &StepReport,
) -> Result<()> {
    let (files, selection) = build
        .select(from, layers::Source::literal(path), report)
        .await?;
    let path = path.to_owned();
    let extract = move |lease: &Lease| {
        fs::create_dir_all(target.parent().unwrap_or(&target)).cannot(WRITE)?;
        files.read(|tree| Ok(layers::extract(tree, &selection, &target, &lease.budget)?))?;
        let kind = fs::symlink_metadata(&target).cannot(WRITE)?.file_type();
        if kind.is_file() || kind.is_dir() {
            Ok(())
        } else {
            Err(not_mountable(&path))
        }
    };
    build.lease.blocking(extract).await
}
