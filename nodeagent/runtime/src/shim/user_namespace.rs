//! Containers in a user namespace: everything that needs the host's privileges, before the
//! container's first process enters the namespace.
//!
//! libcontainer resolves all paths inside the namespace, where the host's root user has no
//! counterpart. So this module puts the container's bundle, with its mounts and namespaces, into a
//! directory that every user can reach. It exists only in the mount namespace of the process that
//! starts the container.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use cri::IdMapping;
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::bundle::MAP_OWNERS;
use super::idmap::DetachedMount;
use super::syscalls::check;

/// Where the bundle is mounted.
const BUNDLE_DIR: &str = "/run/orlop";

/// User namespace of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNamespace {
    /// Path at which the namespace is pinned.
    pub path: PathBuf,
    /// Its ids on the host.
    pub ids: IdMapping,
}

/// Copy of a mount that is still to be attached in [`BUNDLE_DIR`].
struct BundleMount {
    copy: DetachedMount,
    /// Mount point, relative to the bundle.
    name: PathBuf,
    is_dir: bool,
}

// === impl UserNamespace ===

impl UserNamespace {
    /// Makes the layers of an image appear with the owners that they have on disk, and gives the
    /// container's writable layer in `dir` to its root user. The calling process needs its own
    /// mount namespace.
    ///
    /// # Errors
    /// If a layer cannot be mounted with mapped owners, or the writable layer cannot change its
    /// owner.
    pub fn map_layers<'a>(
        &self,
        layers: impl IntoIterator<Item = &'a Path>,
        dir: &Path,
    ) -> io::Result<()> {
        for path in layers {
            self.copy_mapped(path, false)?.attach(path)?;
        }
        chown(
            dir.join("upper"),
            Some(self.ids.host_id),
            Some(self.ids.host_id),
        )
    }

    /// Copies the bundle in `dir`, whose root file system is mounted, to a place that the
    /// container's root user can reach. Returns the new path.
    ///
    /// # Errors
    /// If the spec cannot be rewritten, or a mount cannot be copied, mapped or attached.
    pub fn prepare_bundle(&self, dir: &Path) -> io::Result<PathBuf> {
        let mut spec: Value = serde_json::from_slice(&fs::read(dir.join("config.json"))?)?;

        // Copy all mounts first, because the new directory may hide one.
        let mut copies = vec![BundleMount {
            copy: DetachedMount::copy_of(&dir.join("rootfs"), false)?,
            name: PathBuf::from("rootfs"),
            is_dir: true,
        }];
        for (index, mount) in array(&mut spec["mounts"]).iter_mut().enumerate() {
            if mount["type"] != "bind" {
                continue;
            }
            let source = PathBuf::from(mount["source"].as_str().unwrap_or_default());
            let name = Path::new("mounts").join(index.to_string());
            mount["source"] = json!(Path::new(BUNDLE_DIR).join(&name));
            let copy = if take_option(&mut mount["options"], MAP_OWNERS) {
                self.copy_mapped(&source, true)?
            } else {
                DetachedMount::copy_of(&source, true)?
            };
            // A flag that libcontainer sets inside the user namespace can be removed by a container
            // with CAP_SYS_ADMIN.
            if has_option(&mount["options"], "ro") {
                copy.make_read_only()?;
            }
            copies.push(BundleMount {
                copy,
                name,
                is_dir: source.is_dir(),
            });
        }

        for namespace in array(&mut spec["linux"]["namespaces"]) {
            let Some(path) = namespace["path"].as_str().map(PathBuf::from) else {
                continue;
            };
            let name = Path::new("namespaces").join(namespace["type"].as_str().unwrap_or_default());
            namespace["path"] = json!(Path::new(BUNDLE_DIR).join(&name));
            copies.push(BundleMount {
                copy: DetachedMount::copy_of(&path, false)?,
                name,
                is_dir: false,
            });
        }

        let bundle = Path::new(BUNDLE_DIR);
        fs::create_dir_all(bundle)?;
        mount(
            Some("tmpfs"),
            bundle,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some("mode=0755"),
        )?;
        for dir in ["mounts", "namespaces"] {
            fs::create_dir(bundle.join(dir))?;
        }

        // Linux lets a user namespace mount these only if it inherits a mount of them in which no
        // file is covered.
        for kind in ["proc", "sysfs"] {
            let target = bundle.join(kind);
            fs::create_dir(&target)?;
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            // It can fail if the node is a container. The node's own mount may then be sufficient.
            let _ = mount(Some(kind), &target, Some(kind), flags, None::<&str>);
        }

        for BundleMount { copy, name, is_dir } in copies {
            let target = bundle.join(name);
            if is_dir {
                fs::create_dir(&target)?;
            } else {
                File::create(&target)?;
            }
            copy.attach(&target)?;
        }
        fs::write(bundle.join("config.json"), serde_json::to_vec(&spec)?)?;
        Ok(bundle.to_owned())
    }

    /// Copies a mount. Maps its owners, unless the files belong to the pod already: the node has
    /// written them for it, because Linux before 6.3 cannot map the owners of a tmpfs.
    fn copy_mapped(&self, source: &Path, recursive: bool) -> io::Result<DetachedMount> {
        let context = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", source.display()))
        };
        let copy = DetachedMount::copy_of(source, recursive).map_err(context)?;
        let owner = fs::metadata(source).map_err(context)?.uid();
        if self.ids.contains_host(owner) {
            return Ok(copy);
        }

        copy.map_owners(&File::open(&self.path)?).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!(
                    "{} cannot be used with hostUsers: false, because its file system does not \
                     support ID-mapped mounts: {error}",
                    source.display()
                ),
            )
        })?;
        Ok(copy)
    }
}

/// Makes the calling process the root user of the user namespace that it has joined.
///
/// # Errors
/// If the namespace does not map id 0, or forbids setgroups(2).
pub fn become_root() -> io::Result<()> {
    // SAFETY: integer arguments, and an empty list.
    unsafe {
        check(libc::setgroups(0, std::ptr::null()))?;
        check(libc::setresgid(0, 0, 0))?;
        check(libc::setresuid(0, 0, 0))?;
    }
    Ok(())
}

fn has_option(options: &Value, name: &str) -> bool {
    options
        .as_array()
        .is_some_and(|options| options.iter().any(|option| option.as_str() == Some(name)))
}

/// Removes a mount option. Returns whether it was set.
fn take_option(options: &mut Value, name: &str) -> bool {
    let Some(options) = options.as_array_mut() else {
        return false;
    };
    let count = options.len();
    options.retain(|option| option != name);
    options.len() < count
}

fn array(value: &mut Value) -> &mut [Value] {
    value.as_array_mut().map_or(&mut [], Vec::as_mut_slice)
}
