//! A loaded project, and its networks, volumes, secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Deserialize;

use crate::error::Diagnostic;
use crate::node::Node;
use crate::service::Service;
use crate::usage::Usage;

/// A Compose project after interpolation, merging and validation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Project {
    /// Name of the project: lower-case letters, digits, `-` and `_`.
    pub name: String,
    /// Absolute path of the project directory.
    pub directory: PathBuf,
    /// Absolute paths of the Compose files that were named or found, in the order in which they are
    /// merged.
    pub compose_files: Vec<PathBuf>,
    /// Variables for interpolation: from the process, and from `.env` or `--env-file`.
    pub environment: BTreeMap<String, String>,
    /// Active services.
    pub services: BTreeMap<String, Service>,
    /// Names of the services that are not active, because of their profiles or because others were
    /// selected.
    pub disabled_services: BTreeSet<String>,
    /// Networks that active services use.
    pub networks: BTreeMap<String, Network>,
    /// Volumes that active services use.
    pub volumes: BTreeMap<String, Volume>,
    /// Secrets that active services or their builds use.
    pub secrets: BTreeMap<String, FileObject>,
    /// Configs that active services use.
    pub configs: BTreeMap<String, FileObject>,
    /// The whole normalized document, with extensions (`x-…`) and locations.
    pub source: Node,
    /// Warnings to show, such as about variables that are not set.
    pub warnings: Vec<Diagnostic>,
    /// Variables whose values must not be shown: see [`Diagnostic::hiding`].
    pub hidden: BTreeMap<String, String>,
    /// How it uses variables.
    pub usage: Usage,
    /// Routes that its variables declare. The loader adds none, because their hosts depend on the
    /// cluster.
    pub routes: Vec<Route>,
}

/// Route that a variable such as `SERVICE_URL_WEB_3000` declares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Service that gets the requests.
    pub service: String,
    /// Key in its `environment`.
    pub variable: String,
    /// Port of its containers, if the variable names one.
    pub port: Option<u16>,
    /// Hostname.
    pub host: String,
    /// Prefix of the paths.
    pub path: String,
}

/// An entry of the top-level `networks`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Network {
    /// All keys, with extensions and locations. `ipam` is always there, and empty by default.
    #[serde(skip)]
    pub source: Node,
    /// Name in Docker: `name`, or else the key if the network is external, or else `PROJECT_KEY`.
    pub name: String,
    /// Network driver.
    pub driver: Option<String>,
    /// Whether the network exists outside of the project.
    pub external: bool,
    /// Whether the network has no route to the outside.
    pub internal: bool,
}

/// An entry of the top-level `volumes`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// All keys, with extensions and locations.
    #[serde(skip)]
    pub source: Node,
    /// Name in Docker: `name`, or else the key if the volume is external, or else `PROJECT_KEY`.
    pub name: String,
    /// Volume driver.
    pub driver: Option<String>,
    /// Options of the driver.
    pub driver_opts: BTreeMap<String, String>,
    /// Absolute path on the client for the option `device`, if that is relative. Otherwise it is
    /// empty.
    #[serde(rename = "#device")]
    pub relative_device: PathBuf,
    /// Whether the volume exists outside of the project.
    pub external: bool,
}

impl Volume {
    /// Returns whether the driver's `o` has an option of `mount`, such as `ro`.
    pub fn has_mount_option(&self, name: &str) -> bool {
        self.driver_opts
            .get("o")
            .is_some_and(|all| all.split(',').any(|option| option.trim() == name))
    }

    /// Returns the `device` of a volume that is a bind mount.
    pub fn bound_device(&self) -> Option<&str> {
        let is_bind = self.has_mount_option("bind") || self.has_mount_option("rbind");
        self.driver_opts
            .get("device")
            .map(String::as_str)
            .filter(|device| is_bind && !device.is_empty())
    }
}

/// An entry of the top-level `secrets` or `configs`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct FileObject {
    /// All keys, with extensions and locations.
    #[serde(skip)]
    pub source: Node,
    /// Name in Docker: `name`, or else the key if the object is external, or else `PROJECT_KEY`.
    pub name: String,
    /// Absolute path of the file with the content. The loader does not read it.
    pub file: Option<PathBuf>,
    /// Name of the variable with the content.
    pub environment: Option<String>,
    /// `content` of a config, or the value of the variable `environment` if that is set.
    #[serde(rename = "#content")]
    pub content: Option<String>,
    /// Whether the object exists outside of the project.
    pub external: bool,
}
