//! Translates the mounts of files and directories on the computer that deploys: the *project
//! paths* (docs/adr/091-project-directories.md).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use api_typed::app::{Location, written_locations};
use api_typed::object::Object as _;
use compose_model::{Mount, MountKind, Project};
use directory_core::{ANY_VERSION, DIRECTORY, NO_VERSION};
use serde_json::json;

use crate::context::{Context, Key};
use crate::extension::VolumeExtension;
use crate::images;
use crate::inputs::{Cluster, LocalPath};
use crate::names::path_name;
use crate::outputs::MountSource;
use crate::seeded_claims;
use crate::storage::{CLAIM, CONTENT, Source, claim_object, is_engine_socket};

/// All mounts of one project path.
struct Uses<'a> {
    path: &'a Path,
    /// The path in the project, such as `./data`. It does not depend on where the project is.
    name: String,
    mounts: Vec<(&'a Mount, Key<'a>)>,
    services: BTreeSet<String>,
    /// Whether all mounts are written as absolute paths.
    is_absolute: bool,
}

/// Returns the name and the source of each project path, and adds the claims of directories.
pub(crate) fn plan<'a>(cx: &mut Context<'a>) -> BTreeMap<&'a Path, (String, Source)> {
    let mut all = Vec::new();
    for uses in collect_uses(cx.project).into_values() {
        if uses.requirement().stays_on_node(&cx.inputs.cluster) {
            let message = format!(
                "stays a path of the node, because the service has written there; to copy the \
                 project's directory into a claim instead, write {}",
                uses.name
            );
            cx.warn(&uses.key(), message);
            continue;
        }
        all.push(uses);
    }

    // Each directory comes before the paths in it.
    let mut sources: BTreeMap<&Path, (String, Source)> = BTreeMap::new();
    for uses in &all {
        let mount = requirement_among(uses, &all);
        let outer = mount
            .written_outer
            .as_deref()
            .and_then(|path| sources.get(path));
        let shared = outer.and_then(|(name, outer)| share(cx, uses, &mount, name, outer));
        let source = shared.unwrap_or_else(|| source(cx, uses, &mount));
        if mount.is_written && matches!(source, Source::Data { is_file: false, .. }) {
            warn_outer_readers(cx, uses, &all);
        }
        sources.insert(uses.path, (uses.name.clone(), source));
        cx.requirements.mounts.push(mount);
    }
    sources
}

/// Returns the requirement of a path, with its relations to the paths around it and in it.
fn requirement_among(uses: &Uses<'_>, all: &[Uses<'_>]) -> MountSource {
    let mut mount = uses.requirement();
    for other in all {
        if other.contains(uses) && other.is_written() {
            mount.written_outer = Some(other.path.to_owned());
        } else if uses.contains(other) && other.is_written() {
            mount.written_inner.push(other.path.to_owned());
        } else if uses.contains(other) && uses.is_written() {
            mount.services.extend(other.services.iter().cloned());
        }
    }
    mount
}

/// Returns a read-only directory as a part of the claim around it, and warns about other paths. A
/// written directory has its own claim, so that its data does not depend on other mounts.
fn share(
    cx: &mut Context<'_>,
    uses: &Uses<'_>,
    mount: &MountSource,
    outer_name: &str,
    outer: &Source,
) -> Option<Source> {
    let local = cx.inputs.paths.get(uses.path)?;
    if mount.is_written || !matches!(local, LocalPath::Missing | LocalPath::Directory(None)) {
        let message = format!(
            "does not share its files with {outer_name}; if it must, mount a directory with :ro, \
             or use one named volume with subpath"
        );
        cx.warn(&uses.key(), message);
        return None;
    }

    let depth = mount.written_outer.as_ref()?.iter().count();
    let names = uses
        .path
        .iter()
        .skip(depth)
        .map(|name| name.to_string_lossy());
    let mut shared = outer.clone();
    let Source::Data { part, .. } = &mut shared else {
        return None;
    };
    *part = Some(Vec::from_iter(names).join("/"));
    Some(shared)
}

/// Warns at the read-only mounts around a written directory, because they lack its files.
fn warn_outer_readers(cx: &mut Context<'_>, inner: &Uses<'_>, all: &[Uses<'_>]) {
    for outer in all {
        if outer.contains(inner)
            && !outer.is_written()
            && !outer.services.is_subset(&inner.services)
        {
            let name = &inner.name;
            let message = format!(
                "lacks the files of {name}, which is a volume; to read them, mount {name} too"
            );
            cx.warn(&outer.key(), message);
        }
    }
}

/// Returns the project path of a mount, and how it was written. A path belongs to the project if it
/// is relative, or lies in the project's directory. A named volume can bind such a path.
pub fn client_path<'a>(project: &'a Project, mount: &'a Mount) -> Option<(&'a Path, &'a Path)> {
    let source = mount.source.as_deref()?;
    let absolute = match mount.kind {
        MountKind::Bind => match &mount.relative_source {
            Some(written) => return Some((Path::new(source), written)),
            None => Path::new(source),
        },
        MountKind::Volume => {
            let volume = project.volumes.get(source)?;
            let device = Path::new(volume.bound_device()?);
            if !volume.relative_device.as_os_str().is_empty() {
                return Some((&volume.relative_device, device));
            }
            device
        }
        _ => return None,
    };

    // A project in the root directory would contain every path of the nodes.
    let is_inside =
        project.directory.parent().is_some() && absolute.starts_with(&project.directory);
    is_inside.then_some((absolute, absolute))
}

fn collect_uses(project: &Project) -> BTreeMap<&Path, Uses<'_>> {
    let mut all = BTreeMap::new();
    for service in project.services.values() {
        for (index, mount) in service.volumes.iter().enumerate() {
            if is_engine_socket(mount) {
                continue;
            }
            let Some((path, written)) = client_path(project, mount) else {
                continue;
            };
            let uses = all.entry(path).or_insert_with(|| Uses {
                path,
                name: name_in_project(&project.directory, path, written),
                mounts: Vec::new(),
                services: BTreeSet::new(),
                is_absolute: true,
            });
            uses.mounts
                .push((mount, Key::of(service).at("volumes").at(index)));
            uses.services.insert(service.name.clone());
            uses.is_absolute &= written.has_root();
        }
    }
    all
}

/// Returns a path relative to the project's directory or to the home directory, with slashes on
/// every operating system.
fn name_in_project(directory: &Path, path: &Path, written: &Path) -> String {
    let text = |part: Component<'_>| part.as_os_str().to_string_lossy().into_owned();
    if written.starts_with("~") {
        return Vec::from_iter(written.components().map(text)).join("/");
    }

    let pairs = directory.components().zip(path.components());
    let common = pairs.take_while(|(left, right)| left == right).count();
    let mut parts = vec!["..".to_owned(); directory.components().count() - common];
    if parts.is_empty() {
        parts.push(".".to_owned());
    }
    parts.extend(path.components().skip(common).map(text));
    parts.join("/")
}

fn source<'a>(cx: &mut Context<'a>, uses: &Uses<'a>, mount: &MountSource) -> Source {
    let name = &uses.name;
    let key = uses.key();
    let inputs = cx.inputs;
    let local = inputs.paths.get(uses.path);
    if local.is_some_and(LocalPath::is_file) {
        for key in uses.writers() {
            let message = format!(
                "the file {name} is mounted read-only; add :ro, or mount a directory to write to it"
            );
            cx.warn(key, message);
        }
    }

    match local {
        Some(LocalPath::File(Some(image))) => Source::File(image.clone()),
        Some(LocalPath::File(None)) => match inputs.files.get(uses.path) {
            Some(Ok(content)) => {
                let data = BTreeMap::from([(CONTENT.to_owned(), content.clone())]);
                Source::SecretFile(cx.add_secret(&key, &path_name("file", name), data))
            }
            _ => Source::File(unpacked_image(cx, &key, mount)),
        },
        Some(LocalPath::Secret { data, is_file }) => Source::Packed {
            secret: cx.add_secret(&key, &mount.repository, data.clone()),
            is_file: *is_file,
        },
        Some(LocalPath::Claim { version, is_file }) => {
            claim(cx, &key, mount, Some(version), *is_file)
        }
        Some(LocalPath::Missing) => {
            check_missing(cx, uses, mount.is_written);
            if mount.is_written {
                claim(cx, &key, mount, None, false)
            } else {
                Source::Other(json!({"emptyDir": {}}))
            }
        }
        Some(LocalPath::Directory(_)) | None if mount.is_written => {
            if cx.options.plain && local.is_some() {
                let message = format!(
                    "{name} is not included; copy it with: orlop volume import {} {name}",
                    mount.claim
                );
                cx.warn(&key, message);
            }
            claim(cx, &key, mount, None, false)
        }
        Some(LocalPath::Directory(Some(image))) => Source::Directory(image.clone()),
        Some(LocalPath::Directory(None)) | None => {
            Source::Directory(unpacked_image(cx, &key, mount))
        }
    }
}

/// Returns the reference of an image that the client has not made.
fn unpacked_image(cx: &mut Context<'_>, key: &Key<'_>, mount: &MountSource) -> String {
    let image = images::in_cluster(cx, &mount.repository);
    if cx.options.plain {
        let name = &mount.name;
        cx.warn(
            key,
            format!("{name} is not included; push an image {image} that has only its files"),
        );
    }
    image
}

fn check_missing(cx: &mut Context<'_>, uses: &Uses<'_>, is_written: bool) {
    let name = &uses.name;
    for (mount, key) in &uses.mounts {
        let extension = Path::new(&mount.target).extension();
        let looks_like_file = extension.is_some_and(|extension| extension != "d");
        if mount.bind.create_host_path == Some(false) {
            cx.refuse(
                key,
                format!("{name} does not exist; create it, or correct the path"),
            );
        } else if looks_like_file || !is_written {
            cx.warn(
                key,
                format!("{name} does not exist, so an empty directory is mounted"),
            );
        }
    }
}

/// Adds the claim of a project path. Without a `version`, its files stay as they are.
fn claim<'a>(
    cx: &mut Context<'a>,
    key: &Key<'a>,
    mount: &MountSource,
    version: Option<&str>,
    is_file: bool,
) -> Source {
    let cluster = &cx.inputs.cluster;
    let existing = cluster.bound_claim(&mount.claim);
    let version = match version.or(cluster.files_version(&mount.claim)) {
        Some(version) => version,
        None if existing.is_none() && cluster.claims.is_some() => NO_VERSION,
        None => ANY_VERSION,
    };

    let mut object = claim_object(&VolumeExtension::default());
    let annotations = &mut object["metadata"]["annotations"];
    let seed = cluster
        .claim(&mount.claim)
        .and_then(|claim| claim.annotation(seeded_claims::SEED_IMAGE));
    match seed {
        Some(image) => annotations[seeded_claims::SEED_IMAGE] = json!(image),
        None => annotations[DIRECTORY] = json!(mount.name),
    }
    cx.add(key, CLAIM, &mount.claim, object);

    Source::Data {
        claim: mount.claim.clone(),
        version: (!cx.options.plain).then(|| version.to_owned()),
        layout: seeded_claims::claim_layout(cluster.claim(&mount.claim)),
        part: None,
        is_file,
    }
}

// === impl MountSource ===

impl MountSource {
    /// Returns whether the App already writes to this absolute path on a node. The data is there,
    /// so the mount stays there.
    pub fn stays_on_node(&self, cluster: &Cluster) -> bool {
        if !self.is_absolute {
            return false;
        }

        let mut written = cluster.previous_objects().flat_map(written_locations);
        written.any(|location| match location {
            Location::Host(path) => self.path == Path::new(&path),
            _ => false,
        })
    }
}

// === impl Uses ===

impl<'a> Uses<'a> {
    fn writers(&self) -> impl Iterator<Item = &Key<'a>> {
        let writable = self.mounts.iter().filter(|(mount, _)| !mount.read_only);
        writable.map(|(_, key)| key)
    }

    fn is_written(&self) -> bool {
        self.writers().next().is_some()
    }

    fn contains(&self, other: &Uses<'_>) -> bool {
        other.path != self.path && other.path.starts_with(self.path)
    }

    /// Returns the key at which messages about the path are reported.
    fn key(&self) -> Key<'a> {
        let first = self.mounts.first().map(|(_, key)| key);
        self.writers().next().or(first).cloned().unwrap_or_default()
    }

    fn requirement(&self) -> MountSource {
        MountSource {
            path: self.path.to_owned(),
            name: self.name.clone(),
            repository: path_name("files", &self.name),
            claim: path_name("data", &self.name),
            is_written: self.is_written(),
            services: self.services.clone(),
            written_outer: None,
            written_inner: Vec::new(),
            is_absolute: self.is_absolute,
        }
    }
}
