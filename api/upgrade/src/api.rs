//! Paths, requests and responses under `/orlop/v1/upgrade`. Neighbouring versions must understand them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

/// `GET` returns the [`Cluster`]. `POST` with a [`Request`] starts a [`Rollout`], and returns it.
pub const PATH: &str = "/orlop/v1/upgrade";
/// `POST` with a [`Report`] returns an [`Instruction`].
pub const REPORT: &str = "/orlop/v1/upgrade/report";
/// Prefix of `DIGEST/OFFSET`: `PUT` appends a chunk to the upload, `POST` ends the upload at that offset, and `GET`
/// returns a chunk. The chunk at the end of a binary is empty. Offsets count bytes before compression.
pub const BINARIES: &str = "/orlop/v1/upgrade/binaries/";
/// Prefix of the keys in the store with the last [`Report`] of each host.
pub const REPORT_KEYS: &str = "/upgrade/reports/";
/// Maximum size of a chunk. It is below the limit of request bodies.
pub const CHUNK_BYTES: usize = 2 << 20;
/// Maximum size of a binary.
pub const MAX_BINARY_BYTES: u64 = 2 << 30;

/// Description of an executable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    /// SHA-256 of the file, in lower-case hexadecimal.
    pub digest: String,
    /// Size in bytes.
    pub size: u64,
    /// Its version and architecture.
    pub build: Build,
}

/// Version and architecture of a binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// Release, such as `0.1.0`.
    pub release: String,
    /// Protocol version.
    pub protocol: u32,
    /// CPU architecture, as Rust names it.
    pub architecture: String,
}

/// Request to start a [`Rollout`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    /// Binary to install. It is the only part that the previous release sends and reads.
    #[serde(flatten)]
    pub binary: Binary,
    /// The same version for other architectures.
    #[serde(default)]
    pub others: Vec<Binary>,
    /// Nodes that keep their binary, as `node/NAME`.
    #[serde(default)]
    pub skipped: Vec<String>,
    /// Whether the binary may replace a newer one.
    #[serde(default)]
    pub allow_downgrade: bool,
}

/// Desired binary of the hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// Random ID. A host tries each rollout once.
    pub id: String,
    /// Binary to install.
    pub binary: Binary,
    /// The same version for other architectures.
    #[serde(default)]
    pub others: Vec<Binary>,
    /// Hosts that the cluster had at the start, except the nodes that were left out. One that joins later keeps its binary.
    pub hosts: Vec<String>,
    /// [`Host::id`] of these hosts. One that is removed and joins again has another one, and keeps its binary too.
    #[serde(default)]
    pub ids: BTreeMap<String, String>,
    /// Hosts that have installed the binary. They get no further order, even if they forget the rollout.
    #[serde(default)]
    pub done: BTreeSet<String>,
    /// Host that was last allowed to restart. No other one is, until it has succeeded.
    pub turn: Option<String>,
    /// Start in seconds since 1970; `None` if a server of an earlier release has started it.
    #[serde(default)]
    pub started: Option<i64>,
}

/// State of a rollout on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The host fetches the binary. Contains the last error, if there was one.
    Downloading(Option<String>),
    /// The binary is on the disk, and the host waits for its turn.
    Prepared,
    /// The next start tries the binary.
    Restarting,
    /// The binary runs, and the previous one watches it.
    Trying,
    /// The binary is installed.
    Done,
    /// The host has kept its previous binary, for this reason.
    Failed(String),
}

/// Phase of a host in a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// ID of the rollout.
    pub rollout: String,
    /// Phase.
    pub phase: Phase,
}

/// What a host says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Name of the reporting server. A node is known by its certificate.
    pub server: Option<String>,
    /// Whether this is the agent of a server, which is upgraded with it.
    pub follows_server: bool,
    /// Running binary.
    pub build: Build,
    /// Space for a binary in bytes, rounded down, if that is known.
    pub available_bytes: Option<u64>,
    /// Last rollout that the host knows.
    pub progress: Option<Progress>,
}

/// Response to a [`Report`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instruction {
    /// Cluster version.
    pub cluster_version: u32,
    /// What the host is to install.
    pub order: Option<Order>,
}

/// Order to install a binary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    /// ID of the rollout.
    pub rollout: String,
    /// Binary to install.
    pub binary: Binary,
    /// Binaries for the other architectures, which a server keeps for other hosts.
    #[serde(default)]
    pub others: Vec<Binary>,
    /// All `HOST:PORT` at which the servers may be reachable. At least one server has the binaries.
    pub sources: Vec<String>,
    /// Whether it is this host's turn.
    pub may_restart: bool,
}

/// Server, or node without a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// ID of its Raft member, or UID of its claim on the node name. It changes when the host joins again.
    #[serde(default)]
    pub id: String,
    /// State of its Raft member, if it is a server.
    pub member: Option<Member>,
    /// Its last report.
    pub report: Option<Report>,
}

/// State of a server's Raft member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it has just answered.
    pub is_reachable: bool,
    /// Available space on its disk in bytes, if that is known.
    pub available_bytes: Option<u64>,
}

/// Versions of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Cluster version: the protocol version that all servers have installed. It never decreases.
    pub version: u32,
    /// Last rollout.
    pub rollout: Option<Rollout>,
    /// Hosts by their names: `server/NAME` or `node/NAME`.
    pub hosts: BTreeMap<String, Host>,
    /// Node whose host is down for an automatic reboot.
    pub rebooting: Option<String>,
}

/// Whether a text is a SHA-256 digest, and so is safe as a file name.
pub fn is_digest(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the architecture of a little-endian 64-bit ELF file (`e_machine` in the System V ABI).
pub fn elf_architecture(file: &[u8]) -> Option<&'static str> {
    match file.strip_prefix(b"\x7fELF\x02\x01")?.get(12..14)? {
        [62, 0] => Some("x86_64"),
        [183, 0] => Some("aarch64"),
        [243, 0] => Some("riscv64"),
        _ => None,
    }
}

/// Returns a key that sorts releases by their precedence (Semantic Versioning 2.0.0, item 11).
fn precedence(release: &str) -> (Vec<Identifier<'_>>, bool, Vec<Identifier<'_>>) {
    let release = release
        .split_once('+')
        .map_or(release, |(release, _metadata)| release);
    let (numbers, pre_release) = release.split_once('-').unwrap_or((release, ""));
    (
        identifiers(numbers),
        pre_release.is_empty(),
        identifiers(pre_release),
    )
}

/// Number or word in a release. Numbers sort before words.
type Identifier<'a> = Result<u64, &'a str>;

fn identifiers(text: &str) -> Vec<Identifier<'_>> {
    text.split('.')
        .map(|part| part.parse::<u64>().map_err(|_| part))
        .collect()
}

impl Build {
    /// Returns the build of a version for an architecture.
    pub fn new(version: version::Version, architecture: &str) -> Build {
        Build {
            release: version.release,
            protocol: version.protocol,
            architecture: architecture.to_owned(),
        }
    }

    /// Whether this has a lower protocol version than `other`, or the same one and an earlier release.
    pub fn is_older_than(&self, other: &Build) -> bool {
        (self.protocol, precedence(&self.release)) < (other.protocol, precedence(&other.release))
    }
}

impl Request {
    /// Returns the binaries for all architectures.
    pub fn binaries(&self) -> Vec<&Binary> {
        self.others.iter().chain([&self.binary]).collect()
    }
}

impl Order {
    /// Returns the binaries for all architectures.
    pub fn binaries(&self) -> Vec<&Binary> {
        self.others.iter().chain([&self.binary]).collect()
    }
}

impl Report {
    /// Returns the phase of the host in a rollout, if it knows that one.
    pub fn phase(&self, rollout: &Rollout) -> Option<&Phase> {
        self.progress
            .as_ref()
            .filter(|progress| progress.rollout == rollout.id)
            .map(|progress| &progress.phase)
    }

    /// Whether the host may still return to another binary by itself.
    pub fn is_on_trial(&self) -> bool {
        self.progress
            .as_ref()
            .is_some_and(|progress| matches!(progress.phase, Phase::Restarting | Phase::Trying))
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Downloading(None) => f.write_str("downloading the binary"),
            Self::Downloading(Some(error)) => {
                write!(f, "downloading the binary, after an error: {error}")
            }
            Self::Prepared => f.write_str("waiting for its turn"),
            Self::Restarting => f.write_str("restarting"),
            Self::Trying => f.write_str("trying the new binary"),
            Self::Done => f.write_str("upgraded"),
            Self::Failed(reason) => write!(f, "kept its previous binary: {reason}"),
        }
    }
}
