//! The API under `/orlop/v1`: paths, requests and responses for joining a cluster and for managing its servers and
//! keys.
//!
//! These paths are not API resources. RBAC controls them through `nonResourceURLs`.
//!
//! The modules have what else servers, agents and commands must agree on. So only servers link the API server.

pub mod backup_command;
pub mod bootstrap_token;
pub mod certificates;
pub mod data_dir;
pub mod keys;
pub mod leader_records;
pub mod logins;
pub mod restore;
pub mod restored_cluster;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// DNS name in the certificates of all API servers.
pub const SERVER_NAME: &str = "kubernetes";

/// The CA certificate, readable by everyone. A joining machine checks it against the hash in its join token.
pub const CA: &str = "/orlop/v1/ca";
/// Joins a machine as a node.
pub const JOIN_NODE: &str = "/orlop/v1/join/node";
/// Joins a machine as a server.
pub const JOIN_SERVER: &str = "/orlop/v1/join/server";
/// Renews the certificate of a node.
pub const CERTIFICATE: &str = "/orlop/v1/certificate";
/// Lists the servers of the cluster. `/orlop/v1/members/ID` is one of them.
pub const MEMBERS: &str = "/orlop/v1/members";

/// Lists the keys that all servers share. The paths below it rotate one key each.
pub const KEYRING: &str = "/orlop/v1/keyring";

/// Makes all nodes replace their WireGuard keys.
pub const ROTATE_WIREGUARD_KEYS: &str = "/orlop/v1/network/rotate";

/// Backup of the whole cluster, encrypted with a key from the request. See also [`backup_command`].
pub const BACKUP: &str = "/orlop/v1/backup";

/// Group of machines that authenticate with a join token for nodes.
pub const NODE_BOOTSTRAPPERS: &str = "system:bootstrappers:orlop:nodes";
/// Group of machines that authenticate with a join token for servers.
pub const SERVER_BOOTSTRAPPERS: &str = "system:bootstrappers:orlop:servers";

/// Request to join as a node, or to renew a node's certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinNodeRequest {
    /// The name of the Node.
    pub name: String,
    /// PKCS#10 certificate signing request, PEM. Only its public key is used.
    pub csr: String,
}

/// What a node needs to run: its certificate, the cluster settings and the servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinNodeResponse {
    /// Certificate of the node, PEM.
    pub certificate: String,
    /// Settings that are the same on all machines of the cluster.
    pub cluster: Value,
    /// `HOST:PORT` of each server.
    pub servers: Vec<String>,
    /// Certificates of all CAs that the cluster trusts, PEM.
    pub ca_bundle: String,
}

/// Request to join as a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinServerRequest {
    /// The name of the server.
    pub name: String,
    /// `HOST:PORT` at which the other servers reach this one.
    pub address: String,
}

/// Request to rotate a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RotateKeyRequest {
    /// Seconds for which the previous key stays valid after the new one is in use.
    pub overlap_seconds: u64,
}

/// Request for a backup.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupRequest {
    /// Key that encrypts the backup: 64 hexadecimal digits.
    pub key: String,
    /// Format version of the backup. Default: the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<u32>,
}

/// Data that a backup needs to restore a cluster, in addition to the objects.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupMetadata {
    /// Creation time of the backup.
    pub created: String,
    /// CA certificate, PEM.
    pub ca: String,
    /// Private key of the CA, PEM.
    pub ca_key: String,
    /// Private key that signs tokens, base64.
    pub token_seed: String,
    /// Settings that are the same on all machines of the cluster.
    pub cluster: Value,
}

/// A server of the cluster.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberInfo {
    /// Member id; never reused.
    pub id: u64,
    /// Name of the server.
    pub name: String,
    /// `HOST:PORT` of the server's API.
    pub address: String,
    /// `voter` or `learner`.
    pub role: String,
    /// Whether this member is the Raft leader.
    pub leader: bool,
    /// Log index that the member has applied. `None` if it did not answer the responding member during this request.
    pub applied_index: Option<u64>,
    /// Available space on the disk of the member's store, in bytes. `None` if it did not answer or does not report it.
    pub available_bytes: Option<u64>,
}
