//! Container Device Interface (CDI): finds the devices of a container in the specs that drivers
//! have written.
//! <https://github.com/cncf-tags/container-device-interface/blob/main/SPEC.md>
//!
//! The specs are read for each container that has CDI devices, so nothing is cached or watched.

mod device_node;
mod edits;
pub(super) mod hooks;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cri::{CdiDevices, NVIDIA_GPU_PREFIX, RuntimeError};
use serde_json::Value;

pub(super) use self::edits::ContainerEdits;

/// Directory of the specs that are installed on the host.
const STATIC_DIR: &str = "/etc/cdi";
/// Directory of the specs that drivers generate. They take precedence.
const DYNAMIC_DIR: &str = "/var/run/cdi";
/// Advice about a missing or outdated spec of NVIDIA. The path of the spec follows.
const GENERATE: &str = "on the node, run: sudo nvidia-ctk cdi generate --output=";
/// Maximum size of a spec, in bytes.
const MAX_SPEC_SIZE: u64 = 8 << 20;

/// Reason why a container does not get its CDI devices.
#[derive(Debug, thiserror::Error)]
pub(super) enum CdiError {
    /// Begins with containerd's words, because that is what users search for.
    #[error(
        "unresolvable CDI devices {name}: no spec in {STATIC_DIR} or {DYNAMIC_DIR} has it{details}"
    )]
    Unresolvable { name: String, details: String },
    #[error("{file} is missing, as after an update of the driver; {GENERATE}{spec}")]
    Outdated { file: PathBuf, spec: PathBuf },
    #[error("{name} is in both {first} and {second}; remove one of them")]
    Conflict {
        name: String,
        first: PathBuf,
        second: PathBuf,
    },
    #[error("cannot use {path}: {cause}")]
    Spec {
        path: PathBuf,
        cause: serde_json::Error,
    },
    #[error("the environment variable {0:?} does not have the form NAME=value")]
    Env(String),
    #[error("{0} is not an absolute path")]
    RelativePath(PathBuf),
    #[error("hooks of type {0:?} are not supported")]
    HookType(String),
    #[error("cannot provide the device node {path}: {cause}")]
    DeviceNode { path: PathBuf, cause: io::Error },
}

impl From<CdiError> for RuntimeError {
    fn from(error: CdiError) -> Self {
        Self::InvalidConfig(format!("CDI device injection failed: {error}"))
    }
}

struct SpecFile {
    path: PathBuf,
    /// Index of its directory. A higher index takes precedence.
    priority: usize,
    content: Value,
}

impl SpecFile {
    /// Returns the entry of a device, given its fully qualified name.
    fn device(&self, qualified_name: &str) -> Option<&Value> {
        let (kind, name) = qualified_name.split_once('=')?;
        if self.content["kind"] != kind {
            return None;
        }

        self.content["devices"]
            .as_array()?
            .iter()
            .find(|device| match &device["name"] {
                Value::String(text) => text == name,
                // YAML without quotes.
                Value::Number(number) => number.to_string() == name,
                _ => false,
            })
    }

    /// Returns the edits of `owner`: the spec, or one of its devices.
    fn edits(&self, owner: &Value) -> Result<ContainerEdits, CdiError> {
        match &owner["containerEdits"] {
            Value::Null => Ok(ContainerEdits::default()),
            edits => serde_json::from_value(edits.clone()).map_err(|cause| CdiError::Spec {
                path: self.path.clone(),
                cause,
            }),
        }
    }
}

/// Returns the changes to a container that give it its devices. Blocks.
pub(super) fn resolve(devices: &CdiDevices) -> Result<ContainerEdits, CdiError> {
    if devices.names.is_empty() {
        return Ok(ContainerEdits::default());
    }

    let node_dir = cri::host_path(&devices.node_dirs, Path::new(DYNAMIC_DIR));
    let mut dirs = vec![
        PathBuf::from(STATIC_DIR),
        PathBuf::from(DYNAMIC_DIR),
        node_dir,
    ];
    dirs.dedup();
    resolve_in(&dirs, &devices.names)
}

fn resolve_in(dirs: &[PathBuf], names: &[String]) -> Result<ContainerEdits, CdiError> {
    let (specs, unreadable) = read_specs(dirs);
    let mut edits = ContainerEdits::default();
    let mut applied_specs = BTreeSet::new();
    for name in names {
        // Find the spec with the highest priority that defines the device.
        let is_nvidia = name.starts_with(NVIDIA_GPU_PREFIX);
        let mut candidates = specs
            .iter()
            .rev()
            .filter_map(|spec| Some((spec, spec.device(name)?)));
        let Some((spec, device)) = candidates.next() else {
            let advice = if is_nvidia {
                format!("; {GENERATE}{STATIC_DIR}/nvidia.yaml")
            } else {
                String::new()
            };
            return Err(CdiError::Unresolvable {
                name: name.clone(),
                details: unreadable + advice.as_str(),
            });
        };
        if let Some((duplicate, _)) = candidates.next()
            && duplicate.priority == spec.priority
        {
            let first = duplicate.path.clone();
            let second = spec.path.clone();
            return Err(CdiError::Conflict {
                name: name.clone(),
                first,
                second,
            });
        }

        // The top-level edits of a spec apply once, however many of its devices are used.
        if applied_specs.insert(&spec.path) {
            let common = spec.edits(&spec.content)?;
            // The names of NVIDIA's libraries contain the version of the driver.
            if is_nvidia && let Some(file) = common.missing_source() {
                return Err(CdiError::Outdated {
                    file,
                    spec: spec.path.clone(),
                });
            }
            edits.append(common);
        }
        edits.append(spec.edits(device)?);
    }
    Ok(edits)
}

/// Returns the specs by ascending priority, and a message about the first spec that cannot be read.
/// The damaged spec of one driver does not affect the devices of others.
fn read_specs(dirs: &[PathBuf]) -> (Vec<SpecFile>, String) {
    let mut specs = Vec::new();
    let mut unreadable = String::new();
    for (priority, dir) in dirs.iter().enumerate() {
        // Most hosts have only one of the directories.
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        for path in entries.map(|entry| entry.path()).collect::<BTreeSet<_>>() {
            if !path
                .extension()
                .is_some_and(|extension| extension == "json" || extension == "yaml")
                || !path.is_file()
            {
                continue;
            }

            match read_spec(&path) {
                Ok(content) => specs.push(SpecFile {
                    path,
                    priority,
                    content,
                }),
                Err(error) if unreadable.is_empty() => {
                    unreadable = format!("; cannot read {}: {error}", path.display());
                }
                Err(error) => tracing::debug!(?path, %error, "cannot read a CDI spec"),
            }
        }
    }
    (specs, unreadable)
}

fn read_spec(path: &Path) -> io::Result<Value> {
    let mut text = String::new();
    File::open(path)?
        .take(MAX_SPEC_SIZE + 1)
        .read_to_string(&mut text)?;
    if text.len() as u64 > MAX_SPEC_SIZE {
        return Err(io::Error::other(format!(
            "it is larger than {} MiB",
            MAX_SPEC_SIZE >> 20
        )));
    }

    if path
        .extension()
        .is_some_and(|extension| extension == "json")
    {
        return Ok(serde_json::from_str(&text)?);
    }
    formats::yaml::parse(&text, formats::yaml::Options::default())
        .map_err(|error| io::Error::other(error.without_snippet().to_string()))
}
