//! Location of the data directory, in which commands look for the administrator's kubeconfig.

/// Environment variable with the path of the data directory of servers and nodes.
pub const DATA_DIR_VARIABLE: &str = "ORLOP_DATA_DIR";
/// Default data directory.
pub const DATA_DIR: &str = "/var/lib/orlop";
/// Name of the administrator's kubeconfig in the data directory.
pub const ADMIN_KUBECONFIG: &str = "kubeconfig";
