//! Inputs of the translation besides the project. Checks that need a missing input are skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::str::FromStr;

use api_typed::app::{AppSpec, pod_template};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::storage::{selected_node, volume_name};
use directory_core::FILES_PREFIX;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Service};
use oci::ContainerConfig;

/// Choices of the user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Name of the App.
    pub name: String,
    /// Namespace of the App.
    pub namespace: String,
    /// `--host`. These replace `x-orlop.host` of their services.
    pub hosts: Vec<HostOption>,
    /// ACME issuer, instead of `x-orlop.issuer`. `none` serves the hosts without TLS.
    pub issuer: Option<String>,
    /// Whether the objects are plain manifests, which no App will apply: `compose convert`.
    pub plain: bool,
}

/// Value of `--host`: `[SERVICE[:PORT]=]HOST`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostOption {
    /// Service that gets the requests. It can be left out if only one is a candidate.
    pub service: Option<String>,
    /// Port of its containers.
    pub port: Option<u16>,
    /// Hostname.
    pub host: String,
}

/// Text that is not a [`HostOption`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid host {0:?}: expected [SERVICE[:PORT]=]HOST, such as shop.example.com or web=shop.example.com"
)]
pub struct InvalidHost(String);

/// Results of the [`Requirements`](crate::Requirements). `Debug` is left out because of the
/// secrets.
#[derive(Clone, Default)]
pub struct Inputs {
    /// Images by the references in `Requirements::images` and `Build::tags`. Others are used as
    /// they are written.
    pub images: BTreeMap<String, Image>,
    /// Content of `Requirements::files`, or why it cannot be read.
    pub files: BTreeMap<PathBuf, Result<Vec<u8>, String>>,
    /// State of each path of `Requirements::mounts`.
    pub paths: BTreeMap<PathBuf, LocalPath>,
    /// Key of the hashes in the names of Secrets.
    pub hash_key: Vec<u8>,
    /// State of the cluster.
    pub cluster: Cluster,
}

/// A resolved image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// Reference that pods use, normally with a digest.
    pub reference: String,
    /// Its configuration, if it could be read.
    pub config: Option<ContainerConfig>,
}

/// State of the local path that a relative mount names.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub enum LocalPath {
    /// Nothing.
    Missing,
    /// A file, with the pinned reference of an image that has it at
    /// [`PACKED_FILE`](crate::PACKED_FILE). Without an image, it becomes a Secret if
    /// [`Inputs::files`] has its content.
    File(Option<String>),
    /// A directory, with the pinned reference of an image that has its content at the root.
    Directory(Option<String>),
    /// Read-only files that are private, or need their owners and modes.
    Secret {
        /// Data of a [packed](directory_core::PACKED) Secret.
        #[debug(skip)]
        data: BTreeMap<String, Vec<u8>>,
        /// Whether the path is a single file.
        is_file: bool,
    },
    /// Files that the client copies into the claim of the path.
    Claim {
        /// ID of their version.
        version: String,
        /// Whether the path is a single file.
        is_file: bool,
    },
}

/// State of the cluster. `None` and empty lists stand for what is unknown, or what the user may not
/// list.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// `spec` of the App.
    pub previous: Option<AppSpec>,
    /// Whether the namespace enforces the Pod Security level `restricted`.
    pub is_restricted: bool,
    /// Claims of the namespace.
    pub claims: Option<Vec<PersistentVolumeClaim>>,
    /// Host names under which services have written to their volumes so far, by the
    /// [label](crate::service_label) of each service.
    pub host_names: BTreeMap<String, String>,
    /// Services of all namespaces. Needed only if `Requirements::uses_node_ports`.
    pub services: Vec<Service>,
    /// Whether any namespace has an Ingress that does not belong to this App. Needed in the same
    /// case.
    pub has_other_ingresses: bool,
    /// Nodes. Needed only if `Requirements::needs_nodes`.
    pub nodes: Vec<Node>,
    /// PersistentVolumes. Needed in the same case.
    pub volumes: Vec<PersistentVolume>,
    /// Keys of those `Requirements::external_secrets` that exist.
    pub secrets: Option<BTreeMap<String, BTreeSet<String>>>,
    /// Keys of those `Requirements::external_config_maps` that exist.
    pub config_maps: Option<BTreeMap<String, BTreeSet<String>>>,
}

// === impl HostOption ===

impl FromStr for HostOption {
    type Err = InvalidHost;

    fn from_str(text: &str) -> Result<Self, InvalidHost> {
        let invalid = || InvalidHost(text.to_owned());
        let (target, host) = text.split_once('=').unwrap_or(("", text));
        let (service, port) = match target.split_once(':') {
            Some((service, port)) => (service, Some(crate::names::port(port).ok_or_else(invalid)?)),
            None => (target, None),
        };
        let service = (!service.is_empty()).then(|| service.to_owned());
        Ok(Self {
            service,
            port,
            host: crate::names::hostname(host).ok_or_else(invalid)?,
        })
    }
}

// === impl LocalPath ===

impl LocalPath {
    pub(crate) fn is_file(&self) -> bool {
        match self {
            Self::Missing | Self::Directory(_) => false,
            Self::File(_) => true,
            Self::Secret { is_file, .. } | Self::Claim { is_file, .. } => *is_file,
        }
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns a claim of the namespace.
    pub(crate) fn claim(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claims
            .iter()
            .flatten()
            .find(|claim| claim.metadata.name.as_deref() == Some(name))
    }

    /// Returns a claim of the namespace that has a volume.
    pub fn bound_claim(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claim(name)
            .filter(|claim| volume_name(claim).is_some())
    }

    /// Returns the node of a claim that has a local volume. If the volume is unknown, that is the
    /// node that it was created for.
    pub(crate) fn node_of_claim(&self, name: &str) -> Option<&str> {
        let claim = self.bound_claim(name)?;
        let volume = self
            .volumes
            .iter()
            .find(|volume| volume_name(claim) == Some(volume.name()));
        volume.map_or(selected_node(claim), node_of)
    }

    /// Returns the version of a project directory that the pods of the App name for its claim.
    pub fn files_version(&self, claim: &str) -> Option<&str> {
        let key = format!("{FILES_PREFIX}{claim}");
        let mut templates = self.previous_objects().filter_map(pod_template);
        templates.find_map(|template| template["metadata"]["annotations"][&key].as_str())
    }

    /// Returns the current objects of the App.
    pub(crate) fn previous_objects(&self) -> impl Iterator<Item = &serde_json::Value> {
        self.previous.iter().flat_map(|spec| &spec.objects)
    }
}
