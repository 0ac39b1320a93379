//! Claims on node names: the host that may run as a node.
//!
//! A host that joins gets a UID in its certificate, and claims its node name with it. The claim is
//! deleted as soon as the deletion of the Node is requested. The certificate is then revoked, and
//! the host has to join again with a token. Agents of local clusters do not join, and have
//! certificates without UID.

use api::names;
use api::status::{GroupResource, Status};
use api_typed::node::PROMOTION_ANNOTATION;
use store_core::{Compare, Condition, Op, Snapshot, Txn};

use crate::errors::{self, ApiError};
use crate::user::{MASTERS, User};
use crate::{json_scan, storage_keys};

/// Prefix of the user with which a server joins its own node. The name of the server follows.
const SERVER_NODE_USER: &str = "system:orlop:server-node:";
/// Prefix of the UID of a server's own node. The name of the server follows.
const SERVER_NODE_UID: &str = "server-";

/// Checks the name of a machine.
///
/// # Errors
///
/// Returns 400 unless the name is a DNS subdomain.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    let problems = names::dns1123_subdomain(name);
    if problems.is_empty() {
        return Ok(());
    }

    Err(Status::bad_request(format!(
        "name: Invalid value: {name:?}: {}",
        problems.join("; ")
    ))
    .into())
}

/// Returns the user with which the server `name` joins its own node.
pub fn server_node_user(name: &str) -> User {
    User::authenticated(&format!("{SERVER_NODE_USER}{name}"), &[MASTERS.to_owned()])
}

/// Returns the UID for a node that `caller` joins.
///
/// The UID of a server's node is `server-NAME/RANDOM`. With the name, a restored server takes over
/// its own Node, but never the Node of another host. With the random part, the certificates of an
/// earlier join are rejected.
pub fn node_uid(caller: &User, random: String) -> String {
    match caller.name.strip_prefix(SERVER_NODE_USER) {
        Some(server) if caller.in_group(MASTERS) => format!("{SERVER_NODE_UID}{server}/{random}"),
        _ => random,
    }
}

/// Returns the part of a node's UID that names its server.
fn server_prefix(uid: &str) -> Option<&str> {
    let (server, _random) = uid.rsplit_once('/')?;
    Some(server)
}

/// Returns the name of the server that runs the node with this UID.
pub fn server_name(uid: &str) -> Option<&str> {
    server_prefix(uid)?.strip_prefix(SERVER_NODE_UID)
}

/// Certificate renewal of a node.
#[derive(Debug)]
pub struct NodeRenewal {
    /// UID for the certificate.
    pub uid: String,
    /// Claim of the node's name, if it has none yet.
    pub claim: Option<Txn>,
}

/// Returns the transaction that claims a node name for a host that joins. `uid` is for its
/// certificate.
///
/// # Errors
/// If the name is invalid, or the Node of another host has it. A Node with [`PROMOTION_ANNOTATION`]
/// passes to the server of its name.
pub fn claim(snapshot: &Snapshot, name: &str, uid: &str) -> Result<Txn, ApiError> {
    check_name(name)?;
    let node = storage_keys::node_object(name);
    let claim_key = storage_keys::node_name(name);

    // A server may replace its own earlier claim, or the claim of the node that it was promoted
    // from.
    let is_same_server = server_prefix(uid).is_some()
        && claimed_by(snapshot, name)
            .as_deref()
            .and_then(server_prefix)
            == server_prefix(uid);
    let annotation = ["metadata", "annotations", PROMOTION_ANNOTATION];
    let is_promoted = server_name(uid) == Some(name)
        && snapshot
            .get(&node)
            .is_some_and(|entry| json_scan::text(&entry.value(), &annotation).is_some());
    if (is_same_server || is_promoted)
        && let Some(entry) = snapshot.get(&claim_key)
    {
        return Ok(Txn::put(claim_key.clone(), uid.to_owned())
            .with_condition(claim_key, Condition::Revision(entry.mod_revision)));
    }

    if snapshot.get(&node).is_some() {
        let message = format!(
            "a node named {name:?} already exists; choose another --node-name, or delete that \
             Node first"
        );
        return Err(errors::conflict(&message));
    }
    Ok(Txn::put(claim_key, uid.to_owned()).with_condition(node, Condition::Absent))
}

/// Checks that a node may renew its certificate. `uid` is the UID in its current certificate.
///
/// # Errors
/// If the Node was deleted, or another host has joined under its name.
pub fn check_renewal(snapshot: &Snapshot, name: &str, uid: &str) -> Result<NodeRenewal, ApiError> {
    let node = storage_keys::node_object(name);
    let node_uid = active_node_uid(snapshot, name).ok_or_else(|| must_join(name))?;
    let claimed = claimed_by(snapshot, name);

    // Certificates of the nodes of a local cluster have no UID, so the first renewal adds the UID
    // of the Node.
    let uid = if uid.is_empty() { &node_uid } else { uid };
    match claimed.as_deref() {
        Some(claimed) if claimed == uid => Ok(NodeRenewal {
            uid: uid.to_owned(),
            claim: None,
        }),
        None if uid == node_uid => {
            let claim_key = storage_keys::node_name(name);
            let claim = Txn::put(claim_key.clone(), node_uid.clone())
                .with_condition(claim_key, Condition::Absent)
                .with_condition(node, Condition::Present);
            Ok(NodeRenewal {
                uid: node_uid,
                claim: Some(claim),
            })
        }
        _ => Err(must_join(name)),
    }
}

/// Checks that a host may create its Node. Returns the precondition for the transaction.
pub(crate) fn check_registration(
    snapshot: &Snapshot,
    user: &User,
    name: &str,
) -> Result<Option<Compare>, ApiError> {
    if user.uid.is_empty() {
        return Ok(None);
    }

    let claim_key = storage_keys::node_name(name);
    match snapshot.get(&claim_key) {
        Some(entry) if entry.value() == user.uid.as_bytes() => Ok(Some(Compare {
            key: claim_key,
            expect: Condition::Revision(entry.mod_revision),
        })),
        _ => Err(must_join(name)),
    }
}

/// Whether the user is a host whose node name another host has taken since.
pub fn is_replaced(snapshot: &Snapshot, user: &User) -> bool {
    if user.uid.is_empty() {
        return false;
    }
    let Some(node) = user.node() else {
        return false;
    };
    claimed_by(snapshot, node).is_some_and(|uid| uid != user.uid)
}

/// Returns the operations that delete the claim and the recorded keys of a deleted Node.
pub(crate) fn release(name: &str) -> [Op; 3] {
    [
        storage_keys::node_name(name),
        storage_keys::node_key(name),
        storage_keys::overlay_host(name),
    ]
    .map(|key| Op::Delete { key })
}

/// Returns the transaction that releases the name of a host that has joined, but has no Node.
/// `None` if there is no such host.
pub(crate) fn release_unregistered(snapshot: &Snapshot, name: &str) -> Option<Txn> {
    let node = storage_keys::node_object(name);
    let claim_key = storage_keys::node_name(name);
    let claim = snapshot.get(&claim_key)?;
    if snapshot.get(&node).is_some() {
        return None;
    }

    let txn = Txn {
        compares: Vec::new(),
        ops: release(name).into(),
    };
    Some(
        txn.with_condition(claim_key, Condition::Revision(claim.mod_revision))
            .with_condition(node, Condition::Absent),
    )
}

/// Returns the UID of a Node, unless its deletion was requested.
pub(crate) fn active_node_uid(snapshot: &Snapshot, name: &str) -> Option<String> {
    let node = snapshot.get(&storage_keys::node_object(name))?.value();
    if json_scan::text(&node, &["metadata", "deletionTimestamp"]).is_some() {
        return None;
    }
    let uid = json_scan::text(&node, &["metadata", "uid"]).unwrap_or_default();
    Some(uid.into_owned())
}

/// Returns the UID of the host that has claimed a node name.
pub(crate) fn claimed_by(snapshot: &Snapshot, name: &str) -> Option<String> {
    let claim = snapshot.get(&storage_keys::node_name(name))?;
    String::from_utf8(claim.value().to_vec()).ok()
}

/// Returns the response to a host whose Node was deleted.
pub(crate) fn must_join(name: &str) -> ApiError {
    let why = "the Node of this host was deleted; restart the agent with --join and a new \
        --token, or restart the server that runs it";
    Status::forbidden(
        GroupResource {
            group: "",
            resource: "nodes",
        },
        name,
        why,
    )
    .into()
}
