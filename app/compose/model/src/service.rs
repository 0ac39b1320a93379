//! A service of a project, in the long syntax and with the defaults of Compose.
//!
//! The fields have the names of the keys in <https://compose-spec.io>. Paths on the client are
//! absolute, sizes are in bytes, and `$` is a literal character. A key that is unset, empty, false
//! or 0 has its type's default, unless the difference has a meaning. Keys without a field are in
//! [`Service::source`].

#![allow(
    missing_docs,
    reason = "the Compose specification describes the fields"
)]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use serde_with::{As, DefaultOnNull, Same};

use crate::node::Node;
use crate::units::de;

/// A service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Key in `services`.
    #[serde(skip)]
    pub name: String,
    /// All keys as `config` prints them, and the extensions (`x-…`), with their locations. Lists
    /// have the same order as in the fields. Keys without an effect, such as `privileged: false`,
    /// are left out.
    #[serde(skip)]
    pub source: Node,
    pub annotations: BTreeMap<String, String>,
    pub build: Option<Build>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    /// `None` keeps the image's CMD, and an empty list clears it.
    pub command: Option<Vec<String>>,
    pub configs: Vec<FileReference>,
    pub container_name: Option<String>,
    pub cpu_period: Option<i64>,
    pub cpu_quota: Option<i64>,
    pub cpu_shares: Option<i64>,
    pub cpus: Option<f64>,
    /// Includes what `links`, `volumes_from` and `service:NAME` imply. Only has active services.
    pub depends_on: BTreeMap<String, Dependency>,
    pub deploy: Option<Deploy>,
    pub devices: Vec<DeviceMapping>,
    pub dns: Vec<String>,
    pub dns_opt: Vec<String>,
    pub dns_search: Vec<String>,
    pub domainname: Option<String>,
    /// `None` keeps the image's ENTRYPOINT, and an empty list clears it.
    pub entrypoint: Option<Vec<String>>,
    /// Includes `env_file`. `None` is a variable that has no value, neither in the file nor in the
    /// environment.
    pub environment: BTreeMap<String, Option<String>>,
    /// As written: `80`, `53/udp`, `8000-8010`.
    pub expose: Vec<String>,
    /// Pairs of host name and address, sorted.
    #[serde(deserialize_with = "de::hosts")]
    pub extra_hosts: Vec<(String, String)>,
    pub gpus: Vec<DeviceRequest>,
    pub group_add: Vec<String>,
    pub healthcheck: Option<Healthcheck>,
    pub hostname: Option<String>,
    pub image: Option<String>,
    pub init: Option<bool>,
    pub ipc: Option<String>,
    /// Includes `label_file`.
    pub labels: BTreeMap<String, String>,
    /// As written: `SERVICE` or `SERVICE:ALIAS`.
    pub links: Vec<String>,
    #[serde(deserialize_with = "de::bytes")]
    pub mem_limit: Option<i64>,
    #[serde(deserialize_with = "de::bytes")]
    pub mem_reservation: Option<i64>,
    pub network_mode: Option<String>,
    /// Has `default` if the service names neither a network nor a `network_mode`.
    #[serde(with = "As::<BTreeMap<Same, DefaultOnNull>>")]
    pub networks: BTreeMap<String, ServiceNetwork>,
    pub oom_score_adj: Option<i64>,
    pub pid: Option<String>,
    pub pids_limit: Option<i64>,
    pub platform: Option<String>,
    /// One entry for each container port of a range.
    pub ports: Vec<Port>,
    pub post_start: Vec<Hook>,
    pub pre_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
    pub privileged: bool,
    /// `if_not_present` is replaced by `missing`.
    pub pull_policy: Option<String>,
    pub pull_refresh_after: Option<String>,
    pub read_only: bool,
    /// As written, and not validated: `no`, `always`, `unless-stopped`, `on-failure[:RETRIES]`.
    pub restart: Option<String>,
    pub runtime: Option<String>,
    pub scale: Option<i64>,
    pub secrets: Vec<FileReference>,
    pub security_opt: Vec<String>,
    #[serde(deserialize_with = "de::bytes")]
    pub shm_size: Option<i64>,
    pub stdin_open: bool,
    #[serde(deserialize_with = "de::duration")]
    pub stop_grace_period: Option<Duration>,
    pub stop_signal: Option<String>,
    pub sysctls: BTreeMap<String, String>,
    /// As written: `PATH` or `PATH:OPTIONS`.
    pub tmpfs: Vec<String>,
    pub tty: bool,
    pub ulimits: BTreeMap<String, Ulimit>,
    pub user: Option<String>,
    pub volumes: Vec<Mount>,
    /// As written: `SERVICE[:ro|:rw]` or `container:NAME[:ro|:rw]`.
    pub volumes_from: Vec<String>,
    pub working_dir: Option<String>,
}

impl Service {
    /// Returns `scale`, or else `deploy.replicas`, or else 1.
    pub fn replicas(&self) -> i64 {
        self.scale
            .or(self.deploy.as_ref().and_then(|deploy| deploy.replicas))
            .unwrap_or(1)
    }
}

/// `build` of a service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Build {
    /// An absolute path or a URL.
    pub context: String,
    /// As written, so usually relative to the context. `Dockerfile` unless there is
    /// `dockerfile_inline`.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    /// Absolute paths, URLs, `docker-image://…` or `service:NAME`.
    pub additional_contexts: BTreeMap<String, String>,
    /// Arguments without a value are left out.
    pub args: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub network: Option<String>,
    pub no_cache: bool,
    pub no_cache_filter: Vec<String>,
    pub platforms: Vec<String>,
    pub privileged: bool,
    pub pull: bool,
    pub secrets: Vec<FileReference>,
    pub tags: Vec<String>,
    pub target: Option<String>,
}

/// Use of a secret or config by a service or build.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct FileReference {
    /// Key in the project's `secrets` or `configs`.
    pub source: String,
    /// Path in the container. The path of a secret may be relative to `/run/secrets`. A config
    /// without one is at `/SOURCE`. For a build, the ID of the secret, which defaults to `source`.
    pub target: Option<String>,
    pub uid: Option<String>,
    pub gid: Option<String>,
    #[serde(deserialize_with = "de::octal")]
    pub mode: Option<u32>,
}

/// An entry of `depends_on`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: Condition,
    pub restart: bool,
    pub required: bool,
}

/// State of a dependency in which its dependent starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Condition {
    #[default]
    #[serde(rename = "service_started")]
    Started,
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    CompletedSuccessfully,
}

/// `deploy` of a service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Deploy {
    pub mode: Option<String>,
    pub replicas: Option<i64>,
    pub endpoint_mode: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub placement: Placement,
    pub resources: Resources,
    pub restart_policy: Option<RestartPolicy>,
    pub update_config: Option<UpdateConfig>,
}

/// `deploy.placement`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Placement {
    pub constraints: Vec<String>,
    pub preferences: Vec<PlacementPreference>,
    pub max_replicas_per_node: Option<u64>,
}

/// An item of `deploy.placement.preferences`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PlacementPreference {
    pub spread: String,
}

/// `deploy.resources`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub limits: Resource,
    pub reservations: Resource,
}

/// Limits or reservations.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Resource {
    pub cpus: Option<f64>,
    #[serde(deserialize_with = "de::bytes")]
    pub memory: Option<i64>,
    pub pids: Option<i64>,
    pub devices: Vec<DeviceRequest>,
}

/// An item of `devices`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DeviceMapping {
    /// Path on the host.
    pub source: String,
    pub target: String,
    pub permissions: Option<String>,
}

/// An item of `gpus` or of `deploy.resources.reservations.devices`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DeviceRequest {
    pub capabilities: Vec<String>,
    pub driver: Option<String>,
    /// -1 means all.
    pub count: i64,
}

/// `deploy.restart_policy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    pub condition: Option<String>,
    pub max_attempts: Option<u64>,
}

/// `deploy.update_config`.
#[serde_with::apply(Option<Duration> => #[serde(deserialize_with = "de::duration")])]
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct UpdateConfig {
    pub parallelism: Option<u64>,
    pub delay: Option<Duration>,
    pub failure_action: Option<String>,
    pub monitor: Option<Duration>,
    /// `start-first` or `stop-first`.
    pub order: Option<String>,
}

/// `healthcheck` of a service.
#[serde_with::apply(Option<Duration> => #[serde(deserialize_with = "de::duration")])]
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// Starts with `CMD`, `CMD-SHELL` or `NONE`. If it is empty, the image's test is used.
    pub test: Vec<String>,
    pub disable: bool,
    pub interval: Option<Duration>,
    pub timeout: Option<Duration>,
    pub retries: Option<u64>,
    pub start_period: Option<Duration>,
    pub start_interval: Option<Duration>,
}

/// An item of `pre_start`, `post_start` or `pre_stop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Hook {
    pub command: Option<Vec<String>>,
    /// Only in `pre_start`.
    pub image: Option<String>,
    pub user: Option<String>,
    pub privileged: bool,
    pub working_dir: Option<String>,
    pub environment: BTreeMap<String, Option<String>>,
    /// Only in `pre_start`.
    pub per_replica: bool,
}

/// Options of a service in one of its networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServiceNetwork {
    pub aliases: Vec<String>,
}

/// An item of `ports`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Port {
    /// `ingress` by default, or `host`. Not validated.
    pub mode: String,
    pub host_ip: Option<String>,
    /// Port of the container. Compose does not check the range in the long syntax.
    pub target: u32,
    /// A port of the host, or a range `8000-8010` to choose one from. Not validated in the long
    /// syntax.
    pub published: Option<String>,
    /// `tcp` by default, `udp` or `sctp`. Not validated in the long syntax.
    pub protocol: String,
    pub app_protocol: Option<String>,
}

/// Limits of a resource. -1 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "UlimitSyntax")]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum UlimitSyntax {
    Single(i64),
    Both {
        soft: Option<i64>,
        hard: Option<i64>,
    },
}

impl From<UlimitSyntax> for Ulimit {
    fn from(syntax: UlimitSyntax) -> Self {
        match syntax {
            UlimitSyntax::Single(limit) => Self {
                soft: limit,
                hard: limit,
            },
            UlimitSyntax::Both { soft, hard } => Self {
                soft: soft.unwrap_or(0),
                hard: hard.unwrap_or(0),
            },
        }
    }
}

/// An item of a service's `volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: MountKind,
    /// Key in the project's `volumes`, absolute path of a bind mount, or image. `None` for an
    /// anonymous volume.
    pub source: Option<String>,
    /// For a bind mount that was not written as an absolute path: the path as written, such as
    /// `./data` or `~/data`.
    #[serde(rename = "#relative")]
    pub relative_source: Option<PathBuf>,
    pub target: String,
    pub read_only: bool,
    pub bind: BindOptions,
    pub volume: VolumeOptions,
    pub tmpfs: TmpfsOptions,
    pub image: ImageOptions,
}

/// `type` of a mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    #[default]
    Volume,
    Bind,
    Tmpfs,
    Image,
    Npipe,
    Cluster,
}

/// `bind` of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct BindOptions {
    /// `Some(false)` if a missing source is an error.
    pub create_host_path: Option<bool>,
    pub propagation: Option<String>,
    pub recursive: Option<String>,
}

/// `volume` of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    pub nocopy: bool,
    pub subpath: Option<String>,
}

/// `tmpfs` of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct TmpfsOptions {
    #[serde(deserialize_with = "de::bytes")]
    pub size: Option<i64>,
    pub mode: Option<u32>,
}

/// `image` of a mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ImageOptions {
    pub subpath: Option<String>,
}
