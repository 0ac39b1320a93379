//! Mounts of a container: `volumes`, `volumes_from`, `tmpfs`, `shm_size`, `secrets`, `configs`
//! and the image's `VOLUME`.

mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api_typed::container_options::{Seed, is_time_zone_path};
use compose_model::{Mount, MountKind, Service, parse_bytes};
use directory_core::{FILES, FILES_PREFIX, Layout, PACKED};
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::images;
use crate::member::Member;
use crate::names::{object_name, path_name};
use crate::outputs::{PACKED_FILE, PullPolicy};
use crate::project_paths::client_path;
use crate::storage::{CONTENT, Source, Storage, in_memory, is_engine_socket, is_shared};
use crate::template::Template;

/// A mount with its volume.
#[derive(Default)]
struct Mounted {
    /// Name and source of the volume.
    volume: (String, Value),
    /// Fields of the `volumeMount`, other than the name, the path and `readOnly`.
    fields: Value,
    read_only: bool,
    is_anonymous: bool,
    seed: Option<Seed>,
    /// Value of the annotation that tells the node which project files the volume needs.
    files: Option<String>,
}

/// Mounts by path. So a directory is mounted before those in it.
type Mounts = BTreeMap<String, Mounted>;

/// The `volumeMounts` of a container, and how they are filled.
#[derive(Clone, Default)]
pub(crate) struct ContainerMounts {
    pub mounts: Vec<Value>,
    pub seeds: BTreeMap<String, Seed>,
    /// Time zone files of the node, by their paths in the container.
    pub time_zone_files: BTreeMap<String, String>,
}

/// Adds the volumes of a service to its pod.
pub(crate) fn add(
    cx: &mut Context<'_>,
    storage: &Storage<'_>,
    members: &BTreeMap<&str, Member<'_>>,
    member: &Member<'_>,
    template: &mut Template,
) -> ContainerMounts {
    let service = member.service;
    let key = Key::of(member.service);
    let mut mounts = inherited(cx, storage, members, service, &mut BTreeSet::new());
    add_own(cx, storage, service, &mut mounts);
    if let Some(size) = service.shm_size.filter(|size| *size > 0) {
        mounts
            .entry("/dev/shm".to_owned())
            .or_insert_with(|| private(service, "/dev/shm", in_memory(Some(size))));
    }
    for (index, text) in service.tmpfs.iter().enumerate() {
        add_tmpfs(cx, service, text, &key.at("tmpfs").at(index), &mut mounts);
    }
    files::add(cx, service, &mut mounts);
    for path in image_volumes(member, &mounts) {
        let mounted = anonymous(service, &path, Some(Seed::default()));
        mounts.insert(path, mounted);
    }

    let mut result = ContainerMounts::default();
    for (path, mounted) in mounts {
        let Mounted {
            volume: (name, source),
            mut fields,
            read_only,
            is_anonymous,
            seed,
            files,
        } = mounted;
        if is_anonymous && !read_only && !member.renews_volumes {
            template.anonymous.insert(name.clone(), path.clone());
        }

        // A shared claim ties its pods neither to one node nor to one writer.
        let claim = source["persistentVolumeClaim"]["claimName"]
            .as_str()
            .filter(|claim| !is_shared(cx, claim));
        let host_path = source["hostPath"]["path"].as_str();
        // As a `hostPath` volume, a time zone file would need the Pod Security level `privileged`.
        if let Some(file) = host_path
            && is_time_zone_path(file)
        {
            result.time_zone_files.insert(path, file.to_owned());
            continue;
        }

        template.claims.extend(claim.map(str::to_owned));
        template.host_paths.extend(host_path.map(str::to_owned));
        template.is_exclusive |=
            !read_only && (claim.or(host_path).is_some() || source["nfs"].is_object());
        if let Some(files) = files {
            template
                .annotations
                .insert(format!("{FILES_PREFIX}{name}"), files);
        }
        result.seeds.extend(seed.map(|seed| (path.clone(), seed)));

        fields["name"] = json!(name);
        fields["mountPath"] = json!(path);
        fields["readOnly"] = json!(read_only.then_some(true));
        result.mounts.push(fields);
        template.volumes.insert(name, source);
    }
    result
}

/// Returns the name and the source of the volume for a claim.
pub(crate) fn claim_volume(claim: &str) -> (String, Value) {
    (
        object_name(claim),
        json!({"persistentVolumeClaim": {"claimName": claim}}),
    )
}

fn image_volume(reference: &str) -> Value {
    json!({"image": {"reference": reference}})
}

/// Returns a mount of a volume that no other service has.
fn private(service: &Service, path: &str, source: Value) -> Mounted {
    Mounted {
        volume: (path_name(&object_name(&service.name), path), source),
        ..Mounted::default()
    }
}

/// Returns the mount of an anonymous volume. `anonymous.rs` replaces its `emptyDir` by a claim.
fn anonymous(service: &Service, path: &str, seed: Option<Seed>) -> Mounted {
    Mounted {
        seed,
        is_anonymous: true,
        ..private(service, path, json!({"emptyDir": {}}))
    }
}

/// Returns an absolute path without repeated or trailing slashes.
fn normalized(path: &str) -> String {
    format!(
        "/{}",
        path.split('/')
            .filter(|part| !["", "."].contains(part))
            .collect::<Vec<_>>()
            .join("/")
    )
}

/// Returns the paths of the image's `VOLUME` that need a volume of their own.
fn image_volumes(member: &Member<'_>, mounts: &Mounts) -> Vec<String> {
    // Docker puts an anonymous volume over a part of a named one, whose owner expects the files in
    // the named one.
    let is_covered = |path: &String| {
        mounts.iter().any(|(mounted, mount)| {
            let is_kept = ["persistentVolumeClaim", "hostPath", "nfs"]
                .iter()
                .any(|kind| mount.volume.1[kind].is_object());
            mounted == path || (is_kept && !mount.read_only && Path::new(path).starts_with(mounted))
        })
    };
    let paths = member
        .image
        .config
        .iter()
        .flat_map(|config| config.volumes.keys());
    paths
        .map(|path| normalized(path))
        .filter(|path| !is_covered(path))
        .collect()
}

/// Returns the mounts of `volumes_from`.
fn inherited(
    cx: &mut Context<'_>,
    storage: &Storage<'_>,
    members: &BTreeMap<&str, Member<'_>>,
    service: &Service,
    seen: &mut BTreeSet<String>,
) -> Mounts {
    let mut all = Mounts::new();
    for (index, text) in service.volumes_from.iter().enumerate() {
        let key = Key::of(service).at("volumes_from").at(index);
        let (name, mode) = text.split_once(':').unwrap_or((text, ""));
        let (Some(other), "" | "ro" | "rw") = (members.get(name), mode) else {
            cx.refuse(
                &key,
                "must name an active service; mount a named volume instead",
            );
            continue;
        };
        if !seen.insert(name.to_owned()) {
            continue;
        }

        let mut mounts = inherited(cx, storage, members, other.service, seen);
        add_own(cx, storage, other.service, &mut mounts);
        let anonymous = other
            .service
            .volumes
            .iter()
            .filter(|mount| mount.kind == MountKind::Volume && mount.source.is_none());
        for path in anonymous
            .map(|mount| mount.target.clone())
            .chain(image_volumes(other, &mounts))
        {
            let message = format!(
                "the anonymous volume {path} cannot be shared; mount a named volume there in {name}"
            );
            cx.refuse(&key, message);
        }

        mounts.retain(|_, mounted| mounted.volume.1["emptyDir"]["medium"].is_null());
        for mounted in mounts.values_mut() {
            mounted.read_only |= mode == "ro";
        }
        all.extend(mounts);
    }
    all
}

/// Adds the mounts of `volumes`.
fn add_own(cx: &mut Context<'_>, storage: &Storage<'_>, service: &Service, mounts: &mut Mounts) {
    for (index, mount) in service.volumes.iter().enumerate() {
        let key = Key::of(service).at("volumes").at(index);
        let path = normalized(&mount.target);
        if is_engine_socket(mount) {
            let message = "the cluster has no Docker socket; remove the mount, or the service if \
                           it needs Docker. For routing, use x-orlop.host";
            cx.refuse(&key, message);
        } else if !mount.target.starts_with('/') || path == "/" {
            cx.refuse(
                &key,
                "the path in the container must be absolute, and not /; correct it",
            );
        } else if let Some(mut mounted) = mounted(cx, storage, service, mount, &key) {
            mounted.read_only |= mount.read_only;
            mounts.insert(path, mounted);
        }
    }
}

fn mounted(
    cx: &mut Context<'_>,
    storage: &Storage<'_>,
    service: &Service,
    mount: &Mount,
    key: &Key<'_>,
) -> Option<Mounted> {
    let path = normalized(&mount.target);
    // As in Docker, a directory inside of a volume is not filled.
    let seed = (!mount.volume.nocopy && mount.volume.subpath.is_none()).then(Seed::default);
    match (
        mount.kind,
        mount.source.as_deref().filter(|source| !source.is_empty()),
    ) {
        (MountKind::Volume, None) => Some(anonymous(service, &path, seed)),
        (MountKind::Volume, Some(name)) => {
            let local =
                client_path(cx.project, mount).and_then(|(path, _)| storage.paths.get(path));
            let mut mounted = match local {
                Some((name, source)) => from_source(name, source),
                None => from_source(name, storage.volumes.get(name)?),
            };
            let volume = cx.project.volumes.get(name)?;
            mounted.read_only |= volume.bound_device().is_some() && volume.has_mount_option("ro");
            if local.is_some() && mount.volume.subpath.is_none() {
                return Some(mounted);
            }

            if mounted.volume.1["persistentVolumeClaim"].is_object() {
                mounted.seed = seed;
            }
            if let Some(inner) = &mount.volume.subpath {
                mounted.fields = match mounted.fields["subPath"].as_str() {
                    Some(outer) => json!({"subPath": format!("{outer}/{inner}")}),
                    None => json!({"subPath": inner}),
                };
            }
            Some(mounted)
        }
        (MountKind::Bind, Some(source)) => match storage.paths.get(Path::new(source)) {
            Some((name, source)) if client_path(cx.project, mount).is_some() => {
                if mount.bind.propagation.is_some() || mount.bind.recursive.is_some() {
                    cx.warn(
                        &key.at("bind"),
                        "propagation and recursive are ignored for a relative path",
                    );
                }
                Some(from_source(name, source))
            }
            _ => Some(host_path(cx, mount, source, key)),
        },
        (MountKind::Tmpfs, _) => {
            if mount.tmpfs.mode.is_some_and(|mode| mode != 0o1777) {
                cx.warn(&key.at("tmpfs").at("mode"), "is ignored: the mode is 1777");
            }
            Some(private(service, &path, in_memory(mount.tmpfs.size)))
        }
        (MountKind::Image, Some(reference)) => {
            let image = images::named(cx, reference, PullPolicy::Missing).reference;
            let fields = json!({"subPath": mount.image.subpath.as_deref().map(|path| path.trim_start_matches('/'))});
            Some(Mounted {
                fields,
                read_only: true,
                ..private(service, &path, image_volume(&image))
            })
        }
        _ => {
            let message = "must be a volume, a tmpfs, or a bind mount or an image with a source; use a named volume";
            cx.refuse(key, message);
            None
        }
    }
}

/// Returns the mount of a source. `name` is the name of the volume, or the path in the project.
fn from_source(name: &str, source: &Source) -> Mounted {
    let files = path_name("files", name);
    let nested = |is_file: bool| {
        if is_file {
            json!({"subPath": format!("{FILES}/{PACKED_FILE}")})
        } else {
            json!({"subPath": FILES})
        }
    };
    let of = |volume: (String, Value)| Mounted {
        volume,
        ..Mounted::default()
    };
    let file = |source: Value, name: &str| Mounted {
        fields: json!({"subPath": name}),
        read_only: true,
        ..of((files.clone(), source))
    };
    match source {
        Source::Volume(claim) => of(claim_volume(claim)),
        Source::Data {
            claim,
            version,
            layout,
            part,
            is_file,
        } => Mounted {
            fields: match (layout, part) {
                (Layout::Nested, Some(part)) => json!({"subPath": format!("{FILES}/{part}")}),
                (Layout::Flat, Some(part)) => json!({"subPath": part}),
                (Layout::Nested, None) => nested(*is_file),
                (Layout::Flat, None) => json!({"subPath": is_file.then_some(PACKED_FILE)}),
            },
            read_only: *is_file,
            files: version.clone(),
            ..of(claim_volume(claim))
        },
        Source::Packed { secret, is_file } => Mounted {
            fields: nested(*is_file),
            read_only: true,
            files: Some(PACKED.to_owned()),
            ..of((files.clone(), json!({"secret": {"secretName": secret}})))
        },
        Source::Directory(image) => of((files.clone(), image_volume(image))),
        Source::File(image) => file(image_volume(image), PACKED_FILE),
        // The file's own mode is unknown, and it may be a script.
        Source::SecretFile(secret) => file(
            json!({"secret": {"secretName": secret, "defaultMode": 0o555}}),
            CONTENT,
        ),
        Source::Other(source) => of((path_name("volume", name), source.clone())),
    }
}

fn host_path(cx: &mut Context<'_>, mount: &Mount, source: &str, key: &Key<'_>) -> Mounted {
    if !source.starts_with('/') {
        let message =
            "an absolute path is one of a Linux node; write a path that is relative to the project";
        cx.refuse(key, message);
    }
    let propagation = match mount.bind.propagation.as_deref() {
        Some("shared" | "rshared") => Some("Bidirectional"),
        Some("slave" | "rslave") => Some("HostToContainer"),
        _ => None,
    };
    let recursive = mount.bind.recursive.as_deref();
    if recursive == Some("disabled") {
        let message = "the mounts below a path are always included; remove the key";
        cx.refuse(&key.at("bind").at("recursive"), message);
    }
    if mount.bind.create_host_path == Some(false) {
        cx.warn(
            &key.at("bind").at("create_host_path"),
            "is ignored: the node creates a missing directory",
        );
    }

    let is_recursive = mount.read_only && recursive == Some("readonly");
    Mounted {
        volume: (
            path_name("host", source),
            json!({"hostPath": {"path": source}}),
        ),
        fields: json!({"mountPropagation": propagation, "recursiveReadOnly": is_recursive.then_some("Enabled")}),
        ..Mounted::default()
    }
}

fn add_tmpfs(
    cx: &mut Context<'_>,
    service: &Service,
    text: &str,
    key: &Key<'_>,
    mounts: &mut Mounts,
) {
    let (path, options) = text.split_once(':').unwrap_or((text, ""));
    let mut size = None;
    let mut read_only = false;
    let mut ignored = Vec::new();
    for option in options.split(',') {
        match (option, option.strip_prefix("size=").and_then(parse_bytes)) {
            (_, Some(bytes)) => size = Some(bytes),
            ("ro", _) => read_only = true,
            ("" | "rw" | "exec" | "mode=1777", _) => {}
            _ => ignored.push(option),
        }
    }

    if !ignored.is_empty() {
        cx.warn(
            key,
            format!("these options are ignored: {}", ignored.join(", ")),
        );
    }
    let path = normalized(path);
    mounts.insert(
        path.clone(),
        Mounted {
            read_only,
            ..private(service, &path, in_memory(size))
        },
    );
}
