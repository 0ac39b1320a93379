//! Handlers of `/orlop/v1/upgrade`: reports of hosts, rollouts and the cluster version (ADR 050).
//!
//! A *rollout* is the stored state of one upgrade. Each *host*, named `server/NAME` or `node/NAME`,
//! periodically sends a *report* about its binary and its progress. The response is an
//! *instruction*. It contains an *order* if the host must install another binary, and the order
//! says whether it is the host's *turn* to restart.
//!
//! No background task drives a rollout: the reports do. All writes are conditional, so any server
//! can handle any report. The rules themselves are in `upgrade-core`.

mod binaries;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::status::Status;
use api_typed::reboot::{self, REBOOT, Reboot};
use apiserver_core::errors::{self, ApiError};
use apiserver_core::{ParsedRequest, Response, json_scan, node_names, storage_keys, user};
use bytes::Bytes;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use store::{Condition, MemberStatus, Op, Snapshot, Txn, TxnOutcome};
use upgrade_core::api::{
    BINARIES, Cluster, Host, Instruction, Member, Order, PATH, Phase, REPORT, Report, Request,
    Rollout,
};

use crate::admin_handlers::{json_response, parse_body};
use crate::http_response::commit_failure;
use crate::server_state::{AuthenticatedUser, ServerState};

/// Key of the cluster version.
const VERSION_KEY: &str = "/upgrade/version";
/// Key of the last rollout.
const ROLLOUT_KEY: &str = "/upgrade/rollout";
/// Prefix of the keys with the last report of each host.
const REPORT_PREFIX: &str = upgrade_core::api::REPORT_KEYS;
/// Maximum size of a report. Nodes must not fill the store.
const MAX_REPORT_BYTES: usize = 8192;

/// Returns the cluster version: the protocol version that all servers have installed, or 0 before
/// their first reports.
///
/// Nothing may be written in a format of a higher version.
pub fn cluster_version(snapshot: &Snapshot) -> u32 {
    read(snapshot, VERSION_KEY).unwrap_or_default()
}

/// Removes the upgrade state from the snapshot of a backup, because it does not apply to the
/// restored cluster.
///
/// A backup does not contain the binary of its rollout, and the hosts may run other binaries than
/// they last reported. The cluster version can be too high if a newer binary wrote the backup for a
/// downgrade. The first report of the restored server sets the version again.
pub fn without_upgrade_state(snapshot: Snapshot) -> Snapshot {
    snapshot
        .without_prefix(ROLLOUT_KEY.as_bytes())
        .without_prefix(REPORT_PREFIX.as_bytes())
        .without_prefix(VERSION_KEY.as_bytes())
}

/// Decodes the value of a key. Returns `None` if the key is missing or its value is invalid.
fn read<T: DeserializeOwned>(snapshot: &Snapshot, key: &str) -> Option<T> {
    let value = serde_json::from_slice(&snapshot.get(key.as_bytes())?.value());
    value
        .inspect_err(|error| tracing::warn!(key, %error, "ignoring an invalid value in the store"))
        .ok()
}

/// Returns a transaction that replaces a value, unless it has changed since `snapshot`.
fn put_if_unchanged(
    snapshot: &Snapshot,
    key: &str,
    value: &impl Serialize,
) -> Result<Txn, ApiError> {
    let value = serde_json::to_vec(value).map_err(|error| errors::internal(&error.to_string()))?;
    Ok(require_unchanged(
        Txn::put(key.to_owned(), value),
        snapshot,
        key,
    ))
}

/// Adds the condition that `key` has not changed since `snapshot`.
fn require_unchanged(txn: Txn, snapshot: &Snapshot, key: &str) -> Txn {
    let condition = match snapshot.get(key.as_bytes()) {
        Some(stored) => Condition::Revision(stored.mod_revision),
        None => Condition::Absent,
    };
    txn.with_condition(key.to_owned(), condition)
}

fn read_report(snapshot: &Snapshot, host: &str) -> Option<Report> {
    read(snapshot, &format!("{REPORT_PREFIX}{host}"))
}

/// Returns the upgrade state of the cluster. Its hosts are the servers, and the nodes that are not
/// upgraded together with a server.
pub(crate) fn cluster(snapshot: &Snapshot, members: &[MemberStatus]) -> Cluster {
    let mut hosts = BTreeMap::new();
    for member in members {
        let name = format!("server/{}", member.name);
        let host = Host {
            id: member.id.to_string(),
            member: Some(Member {
                is_leader: member.is_leader,
                is_reachable: member.applied.is_some(),
                available_bytes: member.available_bytes,
            }),
            report: read_report(snapshot, &name),
        };
        hosts.insert(name, host);
    }

    for (key, claim) in snapshot.prefix(storage_keys::NODE_NAMES) {
        let node = String::from_utf8_lossy(&key[storage_keys::NODE_NAMES.len()..]);
        // A host that has abandoned its join has a claim, but will never report.
        let node_key = storage_keys::object("", "nodes", "", &node);
        if snapshot.get(&node_key).is_none() {
            continue;
        }

        let name = format!("node/{node}");
        let uid = String::from_utf8_lossy(&claim.value()).into_owned();
        let report = read_report(snapshot, &name);

        // Skip the node of a server. A report can lie about that, so also check the UID, which a
        // node cannot choose.
        if let Some(report) = &report
            && report.follows_server
            && let Some(server) = node_names::server_name(&uid)
            && members.iter().any(|member| member.name == server)
        {
            continue;
        }

        let host = Host {
            id: uid,
            member: None,
            report,
        };
        hosts.insert(name, host);
    }

    let mut nodes = snapshot.prefix(storage_keys::prefix("", "nodes").as_bytes());
    let rebooting = nodes.find_map(|(_, node)| name_if_rebooting(&node.value()));
    Cluster {
        version: cluster_version(snapshot),
        rollout: read(snapshot, ROLLOUT_KEY),
        hosts,
        rebooting,
    }
}

/// Returns the name of a Node if its host is rebooting right now.
///
/// A host that is still being drained does not count, because its reboot waits for the upgrade. Nor
/// does a host whose reboot is overdue, which is treated as switched off.
fn name_if_rebooting(node: &[u8]) -> Option<String> {
    let annotation = json_scan::text(node, &["metadata", "annotations", REBOOT])?;
    let name = json_scan::text(node, &["metadata", "name"])?;
    let state: Reboot = match serde_json::from_str(&annotation) {
        Ok(state) => state,
        Err(error) => {
            tracing::debug!(%error, node = %name, "ignoring an invalid reboot annotation");
            return None;
        }
    };

    if state.phase != reboot::Phase::Rebooting || state.is_late(jiff::Timestamp::now()) {
        return None;
    }
    Some(String::from(name))
}

// === impl ServerState ===

impl ServerState {
    /// Handles an authorized request.
    pub(crate) async fn handle_upgrade(
        &self,
        request: &ParsedRequest,
        caller: &AuthenticatedUser,
    ) -> Result<Response, ApiError> {
        let method = &request.info.method;
        let path = request.info.path.as_str();
        if let Some(chunk) = path.strip_prefix(BINARIES) {
            return binaries::handle(
                self.binaries_dir()?,
                method,
                chunk,
                &request.headers,
                request.body.clone(),
            )
            .await;
        }

        match (method, path) {
            (&Method::GET, PATH) => {
                let members = self.store.members().await;
                let snapshot = self.latest_snapshot().await?;
                Ok(json_response(&cluster(&snapshot, &members)))
            }
            (&Method::POST, PATH) => {
                let rollout = self.start_rollout(parse_body(request)?).await?;
                Ok(json_response(&rollout))
            }
            (&Method::POST, REPORT) if request.body.len() > MAX_REPORT_BYTES => {
                Err(errors::bad_request("the report is too large"))
            }
            (&Method::POST, REPORT) => {
                let instruction = self.handle_report(parse_body(request)?, caller).await?;
                Ok(json_response(&instruction))
            }
            (_, PATH | REPORT) => Err(Status::method_not_allowed_here().into()),
            _ => Err(errors::no_such_path()),
        }
    }

    /// Refuses a joining node whose version does not work with this server.
    pub(crate) fn check_node_version(&self, protocol: u32) -> Result<(), ApiError> {
        version::check_peer(protocol).map_err(|error| errors::bad_request(&error.to_string()))
    }

    /// Refuses a joining server whose version does not work with this server, or is too old to read
    /// the store.
    pub(crate) async fn check_server_version(&self, protocol: u32) -> Result<(), ApiError> {
        self.check_node_version(protocol)?;
        let cluster = cluster_version(&*self.latest_snapshot().await?);
        if protocol < cluster {
            return Err(errors::bad_request(&format!(
                "the cluster version is {cluster}, but the joining server has protocol version \
                 {protocol}; install the binary of the other servers"
            )));
        }
        Ok(())
    }

    fn binaries_dir(&self) -> Result<std::path::PathBuf, ApiError> {
        self.binaries_dir
            .clone()
            .ok_or_else(|| errors::bad_request("this server cannot store binaries"))
    }

    /// Commits a transaction. Returns `false` if its conditions were not met.
    pub(crate) async fn try_commit(&self, txn: Txn) -> Result<bool, ApiError> {
        let outcome = self
            .store
            .commit(txn)
            .await
            .map_err(|error| commit_failure(&error))?;
        Ok(matches!(outcome, TxnOutcome::Committed { .. }))
    }

    /// Checks that the binaries were uploaded and that the cluster is ready, and stores the
    /// rollout.
    async fn start_rollout(&self, request: Request) -> Result<Rollout, ApiError> {
        for binary in request.binaries() {
            binaries::complete(self.binaries_dir()?, binary.clone()).await?;
        }

        let members = self.store.members().await;
        let snapshot = self.latest_snapshot().await?;
        let cluster = cluster(&snapshot, &members);
        if let Some(obstacle) = cluster.obstacles(&request).first() {
            return Err(errors::conflict(&obstacle.to_string()));
        }

        let id = format!("{:016x}", rand::random::<u64>());
        let started = Some(jiff::Timestamp::now().as_second());
        let rollout = Rollout {
            started,
            ..cluster.start(id, &request)
        };

        let txn = put_if_unchanged(&snapshot, ROLLOUT_KEY, &rollout)?;
        let mut txn = require_unchanged(txn, &snapshot, VERSION_KEY);
        for key in reports_of_removed_hosts(&snapshot, &cluster) {
            txn.ops.push(Op::Delete { key });
        }
        if !self.try_commit(txn).await? {
            return Err(errors::conflict(
                "the previous upgrade has just made progress; try again",
            ));
        }
        Ok(rollout)
    }

    /// Stores a report if it has changed, and returns what the host is to do. Without a rollout,
    /// this reads only the local state.
    async fn handle_report(
        &self,
        report: Report,
        caller: &AuthenticatedUser,
    ) -> Result<Instruction, ApiError> {
        let name = match (caller.user.node(), &report.server) {
            (Some(node), None) => format!("node/{node}"),
            (None, Some(server)) if caller.user.in_group(user::MASTERS) => {
                format!("server/{server}")
            }
            _ => return Err(errors::bad_request("a host can only report about itself")),
        };

        let key = format!("{REPORT_PREFIX}{name}");
        let snapshot = self.store.snapshot();
        let has_changed = read_report(&snapshot, &name).as_ref() != Some(&report);
        if has_changed
            && !self
                .try_commit(put_if_unchanged(&snapshot, &key, &report)?)
                .await?
        {
            return Err(errors::conflict(
                "another report of this host was stored meanwhile; try again",
            ));
        }

        // Record in the rollout that the host has finished.
        let mut rollout = snapshot
            .get(ROLLOUT_KEY.as_bytes())
            .and_then(|stored| self.rollout_cache.decode(&stored.value()));
        if let Some(rollout) = &mut rollout
            && !rollout.done.contains(&name)
            && report.phase(rollout) == Some(&Phase::Done)
            && Arc::make_mut(rollout).record_done(&name, &report)
        {
            // After a conflict, the next report records it.
            self.try_commit(put_if_unchanged(&snapshot, ROLLOUT_KEY, rollout.as_ref())?)
                .await?;
        }

        let has_order = rollout.is_some_and(|rollout| {
            !rollout.done.contains(&name)
                && rollout.hosts.contains(&name)
                && !matches!(report.phase(&rollout), Some(Phase::Failed(_)))
        });
        let version = cluster_version(&snapshot);
        // A host that has restarted with a new binary is "on trial" until it shows that the binary
        // works. The response must then prove that the host reaches a quorum.
        let may_raise_version = report.server.is_some() && report.build.protocol > version;
        let needs_quorum = report.is_on_trial() || may_raise_version;
        if !has_order && !needs_quorum {
            return Ok(Instruction {
                cluster_version: version,
                order: None,
            });
        }

        self.next_instruction(&name, &report.build.architecture)
            .await
    }

    /// Raises the cluster version if it is time, and gives a host its turn if it may restart.
    async fn next_instruction(
        &self,
        name: &str,
        architecture: &str,
    ) -> Result<Instruction, ApiError> {
        let members = self.store.members().await;
        let snapshot = self.latest_snapshot().await?;
        let cluster = cluster(&snapshot, &members);
        let mut instruction = Instruction {
            cluster_version: cluster.version,
            order: None,
        };

        if let Some(version) = cluster.raised_version() {
            let txn = put_if_unchanged(&snapshot, VERSION_KEY, &version)?;
            let txn = require_unchanged(txn, &snapshot, ROLLOUT_KEY);
            if self.try_commit(txn).await? {
                instruction.cluster_version = version;
            }
        }

        let is_pending =
            !cluster.has_failed() && cluster.pending().iter().any(|(host, _)| *host == name);
        if !is_pending {
            return Ok(instruction);
        }
        let Some(mut rollout) = cluster.rollout.clone() else {
            return Ok(instruction);
        };

        // The turn counts only once it is stored, so two servers cannot grant it to two hosts.
        rollout.turn = Some(name.to_owned());
        let may_restart = cluster.may_restart(name)
            && self
                .try_commit(put_if_unchanged(&snapshot, ROLLOUT_KEY, &rollout)?)
                .await?;

        let sources = download_addresses(
            members
                .iter()
                .map(|member| self.store.addresses_of(member.id)),
        );
        instruction.order = Some(Order {
            sources,
            may_restart,
            ..rollout.order(architecture)
        });
        Ok(instruction)
    }
}

/// Merges the address lists of the servers: first the best address of each server, then the second
/// best, and so on. The order matters because hosts of the previous release try the addresses
/// sequentially.
fn download_addresses(servers: impl Iterator<Item = Vec<String>>) -> Vec<String> {
    let mut ranked: Vec<_> = servers
        .flat_map(|addresses| addresses.into_iter().enumerate())
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Returns the keys of the reports whose hosts have left the cluster.
fn reports_of_removed_hosts(snapshot: &Snapshot, cluster: &Cluster) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for (key, _) in snapshot.prefix(REPORT_PREFIX.as_bytes()) {
        let name = String::from_utf8_lossy(&key[REPORT_PREFIX.len()..]);
        let is_removed = match name.strip_prefix("node/") {
            Some(node) => snapshot.get(&storage_keys::node_name(node)).is_none(),
            None => !cluster.hosts.contains_key(&*name),
        };
        if is_removed {
            keys.push(key.clone());
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A server of the previous version must be able to read what is written before the cluster
    /// version is raised. To change a format, raise the protocol version, and write the previous
    /// format while `cluster_version` is lower.
    #[test]
    fn formats_of_the_store_belong_to_a_protocol_version() {
        let formats = (store_core::command::FORMAT, store_core::checkpoint::VERSION);
        assert_eq!((version::own().protocol, formats), (1, (2, 2)));
    }

    #[test]
    fn best_address_of_each_server_comes_first() {
        let servers = [["a-overlay", "a-private"], ["b-public", "b-overlay"]];
        let merged = download_addresses(
            servers
                .into_iter()
                .map(|addresses| addresses.map(str::to_owned).to_vec()),
        );
        assert_eq!(merged, ["a-overlay", "b-public", "a-private", "b-overlay"]);
    }

    #[test]
    fn claim_without_a_node_is_not_a_host() {
        let snapshot = Snapshot::for_tests([
            ("/claims/nodename/a", "1"),
            ("/claims/nodename/b", "2"),
            ("/core/nodes/b", "{}"),
        ]);
        assert_eq!(
            Vec::from_iter(cluster(&snapshot, &[]).hosts.into_keys()),
            ["node/b"]
        );
    }

    #[test]
    fn only_a_reboot_that_is_on_time_holds_up_an_upgrade() {
        for (phase, minutes, expected) in [
            ("Rebooting", 1, Some("a")),
            ("Rebooting", 20, None),
            ("Draining", 1, None),
            ("Ended", 1, None),
        ] {
            let since = jiff::Timestamp::now() - jiff::SignedDuration::from_mins(minutes);
            let state =
                json!({"phase": phase, "since": since, "bootId": "1", "wasCordoned": false});
            let node =
                json!({"metadata": {"name": "a", "annotations": {REBOOT: state.to_string()}}});
            let snapshot = Snapshot::for_tests([("/core/nodes/a", node.to_string())]);
            assert_eq!(
                cluster(&snapshot, &[]).rebooting.as_deref(),
                expected,
                "{phase}"
            );
        }
    }

    #[test]
    fn only_the_node_of_a_member_follows_its_server() {
        let members = [MemberStatus {
            id: 1,
            name: "s1".to_owned(),
            address: String::new(),
            role: store::Role::Voter,
            is_leader: true,
            applied: None,
            match_index: None,
            available_bytes: None,
        }];
        let report = serde_json::to_string(&Report {
            follows_server: true,
            ..Report::default()
        })
        .unwrap();
        for (uid, is_listed) in [
            ("server-s1/1", false),
            ("server-removed/1", true),
            ("1", true),
        ] {
            let snapshot = Snapshot::for_tests([
                ("/claims/nodename/a", uid.to_owned()),
                ("/core/nodes/a", "{}".to_owned()),
                ("/upgrade/reports/node/a", report.clone()),
            ]);
            assert_eq!(
                cluster(&snapshot, &members).hosts.contains_key("node/a"),
                is_listed,
                "{uid}"
            );
        }
    }

    #[test]
    fn upgrade_state_is_not_restored() {
        let keys = [
            "/core/nodes/a",
            ROLLOUT_KEY,
            VERSION_KEY,
            "/upgrade/reports/node/a",
        ];
        let restored = without_upgrade_state(Snapshot::for_tests(keys.map(|key| (key, "2"))));
        let expected = Snapshot::for_tests([("/core/nodes/a", "2")]);
        assert_eq!((restored.len(), restored.hash()), (1, expected.hash()));
    }
}
