//! Translates the named volumes of a project to volumes and claims.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::names::is_dns1123_subdomain;
use api::quantity::Quantity;
use api_typed::annotations::AUTO_EXPAND;
use api_typed::backup::EXCLUDE;
use api_typed::replication::{FAILOVER, REPLICATE};
use api_typed::storage::{claim_access_modes, claim_class, requested_bytes};
use compose_model::{Mount, MountKind, Project, Volume, parse_bytes};
use directory_core::Layout;
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::extension::{self, EXTENSION, VolumeExtension};
use crate::names::object_name;

pub(crate) const CLAIM: (&str, &str) = ("v1", "PersistentVolumeClaim");
const READ_WRITE_MANY: &str = "ReadWriteMany";
const INITIAL_SIZE: &str = "1Gi";

/// Source of the content of a mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The claim of a named volume, which is filled from the container's image.
    Volume(String),
    /// The claim of a project path, with the version of its files.
    Data {
        claim: String,
        version: Option<String>,
        layout: Layout,
        /// The mounted directory among the files, unless all files are mounted.
        part: Option<String>,
        is_file: bool,
    },
    /// Secret with the files of a project path, which the node unpacks.
    Packed { secret: String, is_file: bool },
    /// Image with the content of a directory.
    Directory(String),
    /// Image with one file.
    File(String),
    /// Secret with one file.
    SecretFile(String),
    /// Any other volume of a pod.
    Other(Value),
}

/// Sources of all mounts that services can share.
pub(crate) struct Storage<'a> {
    pub volumes: BTreeMap<&'a str, Source>,
    /// By the absolute path on the client, with the path in the project.
    pub paths: BTreeMap<&'a Path, (String, Source)>,
}

/// Key of the file in a [`Source::SecretFile`].
pub(crate) const CONTENT: &str = "content";

/// Returns the source of each named volume, and adds their claims.
pub(crate) fn plan<'a>(cx: &mut Context<'a>) -> BTreeMap<&'a str, Source> {
    let project = cx.project;
    let mut sources = BTreeMap::new();
    for (name, volume) in &project.volumes {
        sources.insert(name.as_str(), named_volume(cx, name, volume));
    }
    sources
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
                "the namespace {namespace} has no PersistentVolumeClaim {claim}; create it, or \
                 remove the key to get a new one"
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
    cx.add(&key, CLAIM, &claim, claim_object(&extension));
    Source::Volume(claim)
}

/// Refuses what an existing claim cannot obey: another class, another access mode, and a smaller
/// size.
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
    let previous = cx.previous.claim(name).map_or(0, requested_bytes);
    let bytes = |size: Option<&str>| size?.parse::<Quantity>().ok().map(|size| size.value());
    let minimum = previous.min(requested_bytes(claim));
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

/// Returns the source for the `driver_opts` of Docker's local driver, which are arguments of
/// `mount`.
fn mounted_volume(cx: &mut Context<'_>, name: &str, volume: &Volume, key: &Key<'_>) -> Value {
    let text = |name: &str| volume.driver_opts.get(name).map_or("", String::as_str);
    let options = text("o")
        .split(',')
        .filter(|option| !["", "rw"].contains(option));
    let mut options: BTreeMap<&str, &str> = options
        .map(|option| option.split_once('=').unwrap_or((option, "")))
        .collect();

    let source = match (text("type"), text("device").rsplit_once(":/")) {
        ("nfs" | "nfs4", Some((server, path))) => {
            let server = options.remove("addr").unwrap_or(server);
            let read_only = options.remove("ro").map(|_| true);
            json!({"nfs": {"server": server, "path": format!("/{path}"), "readOnly": read_only}})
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
                .filter(|service| service.volumes.iter().any(uses))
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
            let message = "must have the type tmpfs, or nfs with a device such as :/export, or \
                o: bind with a path as the device; mount other file systems, such as SMB, on a \
                node and bind that path";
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
pub(crate) fn claim_object(extension: &VolumeExtension) -> Value {
    let excluded = (extension.backup == Some(false)).then_some("true");
    let access_mode = if extension.is_shared {
        READ_WRITE_MANY
    } else {
        "ReadWriteOnce"
    };
    json!({
        "metadata": {"annotations": {
            AUTO_EXPAND: "true",
            EXCLUDE: excluded,
            REPLICATE: extension.replication.replicate.map(|replicate| replicate.to_string()),
            FAILOVER: extension.replication.failover,
        }},
        "spec": {
            "accessModes": [access_mode],
            "resources": {"requests": {"storage": extension.size.as_deref().unwrap_or(INITIAL_SIZE)}},
            "storageClassName": extension.storage_class,
        },
    })
}
