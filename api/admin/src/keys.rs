//! What servers and agents report about their keys, and the status of rotations.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Annotation of a Node with the [`KeyReport`] of its agent, as JSON.
pub const ANNOTATION: &str = "orlop.dev/certificate";

/// End of the validity of certificates that do not expire: 9999-01-01. RFC 5280 suggests the end of that year, which
/// [`Timestamp`] cannot represent.
pub const NO_EXPIRY: Timestamp = Timestamp::constant(253_370_764_800, 0);

/// Keys that a server or an agent accepts and uses, as it reports them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyReport {
    /// Ids of the CAs that it trusts.
    pub trusted_cas: Vec<String>,
    /// Id of the CA that issued its certificate.
    pub issuer: String,
    /// Expiry time of its certificate; [`NO_EXPIRY`] if it does not expire.
    pub expires: Timestamp,
    /// Ids of the token keys that a server accepts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub token_keys: Vec<String>,
    /// Encryption keys that the files of a server's store need, numbered by their rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub store_keys: Vec<u64>,
}

/// Status of a key rotation, for users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyRotationStatus {
    /// Id of the key that is in use.
    pub current: String,
    /// Id of the key that is used next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Ids of the keys that are still accepted, and the end of each overlap.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<(String, Timestamp)>,
    /// Servers and nodes that block the next step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_by: Vec<String>,
}

/// Status of all keys, for users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyringStatus {
    /// CA that signs certificates.
    pub ca: KeyRotationStatus,
    /// Key that signs tokens.
    pub token_key: KeyRotationStatus,
    /// Encryption keys of the stores: the number of rotations, and the servers that still have files with an older
    /// key.
    pub store_key: KeyRotationStatus,
    /// Expiry times of the certificates of servers and nodes, except those that do not expire.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<(String, Timestamp)>,
}
