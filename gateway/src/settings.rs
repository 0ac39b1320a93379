//! Settings of the gateway that do not change while the agent runs.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use gateway_core::forwarded::TrustedProxies;
use serde::{Deserialize, Serialize};

/// Settings of [`supervise`](crate::supervise).
pub struct Settings {
    /// Directory with the state of the node. The gateway uses its subdirectory `gateway`.
    pub state_dir: PathBuf,
    /// Network namespace of the node. With `None`, the gateway stays in the agent's namespace.
    pub netns: Option<PathBuf>,
    /// Options that users choose.
    pub options: Options,
    /// All environment variables of the process. It does not inherit the agent's environment, which
    /// can contain the join token.
    pub environment: Vec<(&'static str, String)>,
    /// Moves a new gateway process, given by its ID, to the cgroup that enforces
    /// [`Options::memory_limit`]. Removing this cgroup is what ends the process when the node is
    /// removed. It may block.
    pub enter_cgroup: Arc<dyn Fn(u32) -> io::Result<()> + Send + Sync>,
}

/// Options of a gateway process. An agent with other options replaces the running process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Memory limit in bytes. From 80% of it, new connections are refused.
    pub memory_limit: u64,
    /// File to which one line of JSON is appended for each request.
    pub access_log: Option<PathBuf>,
    /// Proxies that may name the address of a client.
    pub trusted_proxies: TrustedProxies,
}
