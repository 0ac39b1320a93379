//! Current keys of nodes: a node whose certificate has expired renews it by proving that it has
//! this key (ADR 033).
//!
//! Each renewal certifies a new key. The response may be lost, so the previous key stays current
//! until the node has connected with the new one.

use api::status::{GroupResource, Status};
use http::StatusCode;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use store_core::{Condition, Snapshot, Txn};

use crate::errors::ApiError;
use crate::node_names::claimed_by;
use crate::response::Response;
use crate::storage_keys;
use crate::user::User;

/// Public key and validity of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedKey {
    /// SHA-256 of the public key, in hexadecimal.
    pub key: String,
    /// Start of the validity.
    pub not_before: Timestamp,
    /// End of the validity.
    pub not_after: Timestamp,
}

/// Requests that the certificate of a node authenticates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeAccess {
    /// All requests.
    Full,
    /// Only the renewal of the certificate.
    Renewal,
    /// No request.
    Denied,
}

/// Stored keys of a node.
#[derive(Serialize, Deserialize)]
struct NodeKeys {
    /// UID of the host. The keys count only while it claims the node name.
    uid: String,
    current: String,
    /// Key that was certified last, until the node has used it.
    next: Option<String>,
}

// === impl CertifiedKey ===

impl CertifiedKey {
    /// Whether the certificate is valid at this time.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Returns the response to a request that this certificate of `node` does not authenticate.
    pub fn rejection(&self, node: &str, access: NodeAccess, now: Timestamp) -> ApiError {
        let Self {
            not_before,
            not_after,
            ..
        } = self;
        let times = format!(
            "the node's certificate is valid from {not_before} to {not_after}, and the server's \
             clock shows {now:.0}"
        );

        if access == NodeAccess::Denied {
            let why = format!(
                "{times}. It cannot be renewed, because the Node was deleted or has another key; \
                 delete the Node if it exists, then restart the agent with --join and a new \
                 --token"
            );
            return Status::forbidden(
                GroupResource {
                    group: "",
                    resource: "nodes",
                },
                node,
                why,
            )
            .into();
        }

        let message = format!("{times}; the agent renews it");
        Box::new(Response::failure(
            StatusCode::UNAUTHORIZED,
            "Unauthorized",
            &message,
        ))
    }
}

// === impl NodeKeys ===

impl NodeKeys {
    /// Returns the keys of the user, with their revision.
    fn read(snapshot: &Snapshot, user: &User) -> Option<(u64, NodeKeys)> {
        let entry = snapshot.get(&storage_keys::node_key(claimed_name(snapshot, user)?))?;
        // Error ignored: without a record, an expired certificate is denied.
        let keys: NodeKeys = serde_json::from_slice(&entry.value()).ok()?;
        if keys.uid != user.uid {
            return None;
        }
        Some((entry.mod_revision, keys))
    }

    fn to_txn(&self, node: &str) -> Txn {
        // Strings can always be encoded.
        Txn::put(
            storage_keys::node_key(node),
            serde_json::to_vec(self).unwrap_or_default(),
        )
    }
}

/// Returns what a node may do with its certificate.
pub fn access(
    snapshot: &Snapshot,
    user: &User,
    certificate: &CertifiedKey,
    now: Timestamp,
) -> NodeAccess {
    if certificate.is_valid_at(now) {
        return NodeAccess::Full;
    }

    let is_current = NodeKeys::read(snapshot, user).is_some_and(|(_, keys)| {
        keys.current == certificate.key || keys.next.as_ref() == Some(&certificate.key)
    });
    if !is_current {
        NodeAccess::Denied
    } else if now < certificate.not_before {
        // The issuer's clock was ahead of this server's clock. A renewal would not help, because no
        // certificate could be valid on both clocks.
        NodeAccess::Full
    } else {
        NodeAccess::Renewal
    }
}

/// Returns the transaction that records the newly `certified` key. `presented` is the key that has
/// authenticated a renewal, and stays current for now. With `None`, the new key is current at once.
pub fn record_certified(node: &str, uid: &str, presented: Option<&str>, certified: &str) -> Txn {
    let (current, next) = match presented {
        Some(presented) => (presented.to_owned(), Some(certified.to_owned())),
        None => (certified.to_owned(), None),
    };
    NodeKeys {
        uid: uid.to_owned(),
        current,
        next,
    }
    .to_txn(node)
}

/// Returns the transaction that makes `key` the only current one, after a node has connected with
/// it and was granted access. `None` if nothing changes.
pub fn record_use(snapshot: &Snapshot, user: &User, key: &str) -> Option<Txn> {
    let node = claimed_name(snapshot, user)?;
    let (revision, stored) = NodeKeys::read(snapshot, user)?;
    if stored.next.as_deref() != Some(key) {
        return None;
    }

    let keys = NodeKeys {
        uid: user.uid.clone(),
        current: key.to_owned(),
        next: None,
    };
    let txn = keys
        .to_txn(node)
        .with_condition(storage_keys::node_key(node), Condition::Revision(revision));
    Some(txn.with_condition(storage_keys::node_name(node), Condition::Present))
}

/// Returns the node name of a user that has the claim on it.
fn claimed_name<'a>(snapshot: &Snapshot, user: &'a User) -> Option<&'a str> {
    user.node()
        .filter(|node| claimed_by(snapshot, node).is_some_and(|uid| uid == user.uid))
}
