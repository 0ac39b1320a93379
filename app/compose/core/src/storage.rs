//! Translates the named volumes and relative paths of a project to volumes and claims.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use api::json::fields::items;
use api::names::is_dns1123_subdomain;
use api::quantity::Quantity;
use api_typed::annotations::AUTO_EXPAND;
use api_typed::app::template_owner;
use api_typed::backup::EXCLUDE;
use api_typed::object::Object as _;
use api_typed::replication::{FAILOVER, REPLICATE};
use api_typed::storage::{claim_access_modes, claim_class, requested_bytes};
use compose_model::{Mount, MountKind, Project, Volume, parse_bytes};
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::extension::{self, DirectoryPolicy, EXTENSION, ProjectExtension, VolumeExtension};
use crate::images;
use crate::inputs::LocalPath;
use crate::names::{object_name, path_name};
use crate::outputs::MountSource;

/// Annotation of the claim of a relative directory: the image that it was first filled from, or [`NOTHING`].
pub const FILLED_FROM: &str = "app.orlop.dev/filled-from";
pub(crate) const CLAIM: (&str, &str) = ("v1", "PersistentVolumeClaim");
const NOTHING: &str = "nothing";
const READ_WRITE_MANY: &str = "ReadWriteMany";
const INITIAL_SIZE: &str = "1Gi";

/// Source of the content of a mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The claim of a named volume, which is filled from the container's image.
    Volume(String),
    /// The claim of a directory, with the image that it is filled from.
    Data {
        claim: String,
        image: Option<String>,
    },
    /// Image with the content of a directory. A pod that writes to it gets a copy.
    Directory(String),
    /// Image with one file.
    File(String),
    /// Secret with one file.
    SecretFile(String),
    /// Any other volume of a pod.
    Other(Value),
}

#[derive(Default)]
pub(crate) struct Storage<'a> {
    pub volumes: BTreeMap<&'a str, Source>,
    /// By the absolute path on the client, with the path in the project.
    pub paths: BTreeMap<&'a Path, (String, Source)>,
}

/// All mounts of one relative path.
struct Uses<'a> {
    path: &'a Path,
    /// The path in the project, such as `./data`. It does not depend on where the project is.
    name: String,
    mounts: Vec<(&'a Mount, Key<'a>)>,
    policy: Option<DirectoryPolicy>,
}

/// Key of the file in a [`Source::SecretFile`].
pub(crate) const CONTENT: &str = "content";

/// Decides about all volumes and relative paths, and adds their claims.
pub(crate) fn plan<'a>(cx: &mut Context<'a>, extension: &ProjectExtension<'a>) -> Storage<'a> {
    let project = cx.project;
    let mut storage = Storage::default();
    for (name, volume) in &project.volumes {
        storage.volumes.insert(name, named_volume(cx, name, volume));
    }
    let mut all = relative_paths(cx);
    for (written, (policy, key)) in &extension.mounts {
        let trim = |name: &str| {
            name.trim_start_matches("./")
                .trim_end_matches('/')
                .trim_end_matches('.')
                .to_owned()
        };
        match all
            .values_mut()
            .find(|uses| trim(&uses.name) == trim(written))
        {
            Some(uses) => uses.policy = Some(*policy),
            None => cx.warn(key, "is ignored: no active service mounts this path"),
        }
    }
    for uses in all.values() {
        storage
            .paths
            .insert(uses.path, (uses.name.clone(), relative_path(cx, uses)));
    }
    let is_data = |path: &Path| matches!(storage.paths.get(path), Some((_, Source::Data { .. })));
    for inner in all
        .values()
        .filter(|inner| is_data(inner.path) || is_missing(cx, inner.path))
        .collect::<Vec<_>>()
    {
        let mut outer = inner.path.ancestors().skip(1).filter(|path| is_data(path));
        if let Some(outer) = outer.find_map(|path| all.get(path)) {
            let message = format!(
                "does not share its files with {}; use one named volume with subpath",
                outer.name
            );
            cx.warn(&inner.key(), message);
        }
    }
    storage
}

/// Returns whether a mount is the socket of a container engine.
pub(crate) fn is_engine_socket(mount: &Mount) -> bool {
    mount.kind == MountKind::Npipe
        || mount.source.as_deref().is_some_and(is_socket)
        || is_socket(&mount.target)
}

fn is_socket(path: &str) -> bool {
    ["docker.sock", "podman.sock"]
        .iter()
        .any(|name| path.ends_with(name))
}

/// Returns the path on the client that a mount has, and how it was written, if that is a relative one. A named volume
/// can be a bind mount of one.
pub(crate) fn client_path<'a>(
    project: &'a Project,
    mount: &'a Mount,
) -> Option<(&'a Path, &'a Path)> {
    let source = mount.source.as_deref()?;
    if mount.kind != MountKind::Volume {
        return Some((Path::new(source), mount.relative_source.as_deref()?));
    }

    let volume = project
        .volumes
        .get(source)
        .filter(|it| !it.relative_device.as_os_str().is_empty())?;
    Some((
        volume.relative_device.as_path(),
        Path::new(volume.bound_device()?),
    ))
}

/// Returns the source of a volume in memory.
pub(crate) fn in_memory(size: Option<i64>) -> Value {
    json!({"emptyDir": {"medium": "Memory", "sizeLimit": size.filter(|size| *size > 0).map(quantity)}})
}

/// Returns whether the project creates a claim for pods on several nodes.
pub(crate) fn is_shared(cx: &Context<'_>, claim: &str) -> bool {
    let object = cx.objects.get(&(CLAIM.1, claim.to_owned()));
    object.is_some_and(|(object, _)| object["spec"]["accessModes"][0] == READ_WRITE_MANY)
}

/// Formats a number of bytes.
pub(crate) fn quantity(bytes: i64) -> String {
    Quantity::from_value(bytes, api::quantity::QuantityFormat::BinarySi).to_string()
}

fn named_volume<'a>(cx: &mut Context<'a>, name: &str, volume: &'a Volume) -> Source {
    let key = Key::new(&volume.source, format!("volumes.{name}"));
    let extension = extension::of_volume(cx, &key);
    if volume
        .driver
        .as_deref()
        .is_some_and(|driver| driver != "local")
    {
        let message = "there are no volume drivers; remove the key, and set x-orlop.storageClass";
        cx.refuse(&key.at("driver"), message);
    }
    if (volume.external || !volume.driver_opts.is_empty()) && key.at(EXTENSION).is_set() {
        cx.warn(
            &key.at(EXTENSION),
            "is ignored with external or driver_opts",
        );
    }
    if volume.external {
        let claim = if is_dns1123_subdomain(&volume.name) {
            volume.name.clone()
        } else {
            object_name(&volume.name)
        };
        let cluster = &cx.inputs.cluster;
        if cluster.claims.is_some() && cluster.claim(&claim).is_none() {
            let namespace = &cx.options.namespace;
            let message = format!(
                "the namespace {namespace} has no PersistentVolumeClaim {claim}; create it, or remove the key to get a new one"
            );
            cx.refuse(&key.at("external"), message);
        }
        return Source::Volume(claim);
    }
    if !volume.driver_opts.is_empty() {
        return Source::Other(mounted_volume(cx, name, volume, &key.at("driver_opts")));
    }
    let claim = claim_name(cx.project, name, volume);
    check_change(cx, &key.at(EXTENSION), &claim, &extension);
    cx.add(&key, CLAIM, &claim, claim_object(&extension, None));
    Source::Volume(claim)
}

/// Refuses what an existing claim cannot obey: another class, another access mode, and a smaller size.
fn check_change(cx: &mut Context<'_>, key: &Key<'_>, name: &str, extension: &VolumeExtension) {
    let cluster = &cx.inputs.cluster;
    let Some(claim) = cluster.claim(name) else {
        return;
    };
    let remedy = "or rename the volume to get an empty one";
    if let (Some(wanted), Some(class)) = (extension.storage_class.as_deref(), claim_class(claim))
        && wanted != class
    {
        let message = format!("the claim {name} cannot change its class; write {class}, {remedy}");
        cx.refuse(&key.at("storageClass"), message);
    }

    let is_shared = claim_access_modes(claim)
        .iter()
        .any(|mode| mode == READ_WRITE_MANY);
    if is_shared != extension.is_shared {
        let message = format!(
            "the claim {name} cannot change its access mode; write shared: {is_shared}, {remedy}, and copy the files \
             with orlop compose cp"
        );
        cx.refuse(&key.at("shared"), message);
    }

    // A claim that has grown by itself is larger than `size` too, so the previous entry counts.
    let entry = cluster
        .previous_objects()
        .find(|it| it["kind"] == CLAIM.1 && it["metadata"]["name"] == name);
    let previous = entry.and_then(|it| it["spec"]["resources"]["requests"]["storage"].as_str());
    let bytes = |size: Option<&str>| size?.parse::<Quantity>().ok().map(|it| it.value());
    let minimum = bytes(previous).unwrap_or(0).min(requested_bytes(claim));
    if bytes(extension.size.as_deref()).is_some_and(|size| size < minimum) {
        let message = format!(
            "the claim {name} cannot shrink; write at least {}, {remedy}",
            quantity(minimum)
        );
        cx.refuse(&key.at("size"), message);
    }
}

/// Returns the names of the claims that a project creates for its named volumes.
pub fn volume_claims(project: &Project) -> BTreeSet<String> {
    let own = project
        .volumes
        .iter()
        .filter(|(_, volume)| !volume.external && volume.driver_opts.is_empty());
    own.map(|(name, volume)| claim_name(project, name, volume))
        .collect()
}

fn claim_name(project: &Project, name: &str, volume: &Volume) -> String {
    // The namespace takes the place of the project's name, which Compose puts in front.
    let has_own_name = volume.name != format!("{}_{name}", project.name) && !volume.name.is_empty();
    object_name(if has_own_name { &volume.name } else { name })
}

/// Returns the source for the `driver_opts` of Docker's local driver, which are arguments of `mount`.
fn mounted_volume(cx: &mut Context<'_>, name: &str, volume: &Volume, key: &Key<'_>) -> Value {
    let text = |name: &str| volume.driver_opts.get(name).map_or("", String::as_str);
    let options = text("o")
        .split(',')
        .filter(|option| !["", "rw"].contains(option));
    let mut options: BTreeMap<&str, &str> = options
        .map(|it| it.split_once('=').unwrap_or((it, "")))
        .collect();
    let source = match (text("type"), text("device").rsplit_once(":/")) {
        ("nfs" | "nfs4", Some((server, path))) => {
            let server = options.remove("addr").unwrap_or(server);
            json!({"nfs": {"server": server, "path": format!("/{path}"), "readOnly": options.remove("ro").map(|_| true)}})
        }
        _ if volume.bound_device().is_some() => {
            if is_socket(text("device")) {
                cx.refuse(key, "the cluster has no Docker socket; remove the volume");
            }
            options.retain(|name, _| !["bind", "rbind", "ro"].contains(&name.trim()));
            json!({"hostPath": {"path": text("device")}})
        }
        ("tmpfs", _) => {
            let uses = |mount: &Mount| {
                mount.kind == MountKind::Volume && mount.source.as_deref() == Some(name)
            };
            if cx
                .project
                .services
                .values()
                .filter(|it| it.volumes.iter().any(uses))
                .count()
                > 1
            {
                let message =
                    "services cannot share a volume in memory; remove the key to get one on a disk";
                cx.refuse(key, message);
            }
            let size = options.get("size").and_then(|size| parse_bytes(size));
            options.retain(|name, _| *name != "size" || size.is_none());
            in_memory(size)
        }
        _ => {
            let message = "must have the type tmpfs, or nfs with a device such as :/export, or o: bind with a path as the \
                 device; mount other file systems, such as SMB, on a node and bind that path";
            cx.refuse(key, message);
            return in_memory(None);
        }
    };
    if !options.is_empty() {
        let names = options.into_keys().collect::<Vec<_>>().join(", ");
        let message =
            format!("these options are ignored: {names}; a PersistentVolume can have mountOptions");
        cx.warn(&key.at("o"), message);
    }
    source
}

/// Returns a claim without its type and its name.
pub(crate) fn claim_object(extension: &VolumeExtension, filled_from: Option<&str>) -> Value {
    let excluded = (extension.backup == Some(false)).then_some("true");
    let access_mode = if extension.is_shared {
        READ_WRITE_MANY
    } else {
        "ReadWriteOnce"
    };
    json!({
        "metadata": {"annotations": {
            AUTO_EXPAND: "true",
            FILLED_FROM: filled_from,
            EXCLUDE: excluded,
            REPLICATE: extension.replication.replicate.map(|it| it.to_string()),
            FAILOVER: extension.replication.failover,
        }},
        "spec": {
            "accessModes": [access_mode],
            "resources": {"requests": {"storage": extension.size.as_deref().unwrap_or(INITIAL_SIZE)}},
            "storageClassName": extension.storage_class,
        },
    })
}

fn relative_paths<'a>(cx: &Context<'a>) -> BTreeMap<&'a Path, Uses<'a>> {
    let mut all = BTreeMap::new();
    for service in cx.project.services.values() {
        for (index, mount) in service
            .volumes
            .iter()
            .enumerate()
            .filter(|(_, mount)| !is_engine_socket(mount))
        {
            let Some((path, written)) = client_path(cx.project, mount) else {
                continue;
            };
            let uses = all.entry(path).or_insert_with(|| {
                let name = name_in_project(&cx.project.directory, path, written);
                Uses {
                    path,
                    name,
                    mounts: Vec::new(),
                    policy: None,
                }
            });
            uses.mounts
                .push((mount, Key::of(service).at("volumes").at(index)));
        }
    }
    all
}

/// Returns a path relative to the project's or to the home directory, with slashes on every operating system.
fn name_in_project(directory: &Path, path: &Path, written: &Path) -> String {
    let text = |part: Component<'_>| part.as_os_str().to_string_lossy().into_owned();
    if written.starts_with("~") {
        return written.components().map(text).collect::<Vec<_>>().join("/");
    }
    let common = directory
        .components()
        .zip(path.components())
        .take_while(|(a, b)| a == b)
        .count();
    let mut parts: Vec<String> = directory
        .components()
        .skip(common)
        .map(|_| "..".to_owned())
        .collect();
    if parts.is_empty() {
        parts.push(".".to_owned());
    }
    parts.extend(path.components().skip(common).map(text));
    parts.join("/")
}

fn is_missing(cx: &Context<'_>, path: &Path) -> bool {
    cx.inputs.paths.get(path) == Some(&LocalPath::Missing)
}

fn relative_path<'a>(cx: &mut Context<'a>, uses: &Uses<'a>) -> Source {
    let name = &uses.name;
    let key = uses.key();
    let inputs = cx.inputs;
    let repository = path_name("files", name);
    let claim = path_name("data", name);
    let kept_in = (uses.policy == Some(DirectoryPolicy::Keep)).then(|| claim.clone());
    let unpacked = images::in_cluster(cx, &repository);
    cx.requirements.mounts.push(MountSource {
        path: uses.path.to_owned(),
        repository,
        kept_in,
    });
    let writers: Vec<&Key<'_>> = uses
        .mounts
        .iter()
        .filter(|(mount, _)| !mount.read_only)
        .map(|(_, key)| key)
        .collect();
    let is_data = uses.policy.map_or(!writers.is_empty(), |policy| {
        policy == DirectoryPolicy::Keep
    });
    let local = inputs.paths.get(uses.path);
    let packed = |cx: &mut Context<'_>, image: &Option<String>| {
        if image.is_none() && cx.options.plain {
            let message =
                format!("{name} is not included; push an image {unpacked} that has only its files");
            cx.warn(&key, message);
        }
        image.clone().unwrap_or_else(|| unpacked.clone())
    };
    match local {
        Some(LocalPath::File(image)) => {
            for key in writers {
                let message = format!(
                    "the file {name} is mounted read-only; add :ro, or mount a directory to write to it"
                );
                cx.warn(key, message);
            }
            match inputs.files.get(uses.path).filter(|_| image.is_none()) {
                Some(Ok(content)) => {
                    let data = BTreeMap::from([(CONTENT.to_owned(), content.clone())]);
                    Source::SecretFile(cx.add_secret(&key, &path_name("file", name), data))
                }
                _ => Source::File(packed(cx, image)),
            }
        }
        Some(LocalPath::Missing) => {
            check_missing(cx, uses, is_data);
            if is_data {
                data(cx, uses, claim, Some(NOTHING), None)
            } else {
                Source::Other(json!({"emptyDir": {}}))
            }
        }
        Some(LocalPath::Directory(image)) if is_data => {
            if uses.policy.is_none() {
                let choice = uses.choice();
                let message = format!(
                    "{name} is copied into a claim once, and a later change of it is refused; {choice}"
                );
                cx.warn(&key, message);
            }
            let reference = packed(cx, image);
            data(cx, uses, claim, image.as_deref(), Some(reference))
        }
        Some(LocalPath::Directory(image)) => Source::Directory(packed(cx, image)),
        None if is_data => data(cx, uses, claim, None, None),
        None => Source::Directory(packed(cx, &None)),
    }
}

fn check_missing(cx: &mut Context<'_>, uses: &Uses<'_>, is_data: bool) {
    let name = &uses.name;
    for (mount, key) in &uses.mounts {
        let looks_like_file = Path::new(&mount.target)
            .extension()
            .is_some_and(|extension| extension != "d");
        if mount.bind.create_host_path == Some(false)
            || uses.policy == Some(DirectoryPolicy::Replace)
        {
            cx.refuse(
                key,
                format!("{name} does not exist; create it, or correct the path"),
            );
        } else if looks_like_file || !is_data {
            cx.warn(
                key,
                format!("{name} does not exist, so an empty directory is mounted"),
            );
        }
    }
}

/// Adds the claim of a directory. `current` is the [`FILLED_FROM`] of a new claim, if that is known.
fn data<'a>(
    cx: &mut Context<'a>,
    uses: &Uses<'a>,
    claim: String,
    current: Option<&str>,
    image: Option<String>,
) -> Source {
    let cluster = &cx.inputs.cluster;
    let first = cluster
        .bound_claim(&claim)
        .map(|claim| claim.annotation(FILLED_FROM).unwrap_or(NOTHING));
    let digest = |reference: &str| reference.rsplit('@').next().map(str::to_owned);
    let image = match first {
        // The image is no longer needed, but dropping it would replace the pods. It exists while a revision has it.
        Some(first) if uses.policy.is_some() => {
            let entries = cluster.previous_objects().map(template_owner);
            let mut volumes =
                entries.flat_map(|it| items(&it["spec"]["template"]["spec"]["volumes"]));
            volumes
                .any(|volume| volume["image"]["reference"] == first)
                .then(|| first.to_owned())
        }
        Some(first) if current.is_some_and(|current| digest(current) != digest(first)) => {
            let name = &uses.name;
            let choice = uses.choice();
            let message =
                format!("{name} has changed since it was copied into the claim {claim}; {choice}");
            cx.refuse(&uses.key(), message);
            image
        }
        _ => image,
    };
    cx.add(
        &uses.key(),
        CLAIM,
        &claim,
        claim_object(&VolumeExtension::default(), first.or(current)),
    );
    Source::Data { claim, image }
}

// === impl Uses ===

impl<'a> Uses<'a> {
    fn key(&self) -> Key<'a> {
        let writer = self.mounts.iter().find(|(mount, _)| !mount.read_only);
        writer
            .or(self.mounts.first())
            .map(|(_, key)| key.clone())
            .unwrap_or_default()
    }

    fn choice(&self) -> String {
        let name = &self.name;
        format!(
            "at the top level, write x-orlop: {{mounts: {{{name}: keep}}}} if it is data, or replace if each deployment \
             should bring its files"
        )
    }
}
