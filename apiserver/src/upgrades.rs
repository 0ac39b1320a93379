//! Handlers of `/orlop/v1/upgrade`: reports of hosts, rollouts and the cluster version (ADR 050).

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
const REPORTS: &str = upgrade_core::api::REPORT_KEYS;
/// Maximum size of a report. Nodes must not fill the store.
const MAX_REPORT_BYTES: usize = 8192;

/// Returns the cluster version: the protocol version that all servers have installed, or 0 before their first reports.
///
/// Nothing may be written in a format of a higher version.
pub fn cluster_version(snapshot: &Snapshot) -> u32 {
    read(snapshot, VERSION_KEY).unwrap_or_default()
}

/// Returns the state of a backup without what does not apply to the restored cluster.
///
/// A backup does not have the binary of its rollout, and the hosts may run other binaries than they have reported. The
/// cluster version may be that of a newer binary, which has written the backup for a downgrade: the format of the backup
/// decides whether it can be read. The first report of the server sets the version again.
pub fn without_upgrade_state(snapshot: Snapshot) -> Snapshot {
    [ROLLOUT_KEY, REPORTS, VERSION_KEY]
        .iter()
        .fold(snapshot, |rest, key| rest.without_prefix(key.as_bytes()))
}

fn read<T: DeserializeOwned>(snapshot: &Snapshot, key: &str) -> Option<T> {
    let value = serde_json::from_slice(&snapshot.get(key.as_bytes())?.value());
    value
        .inspect_err(|error| tracing::warn!(key, %error, "ignoring an invalid value in the store"))
        .ok()
}

/// Returns a transaction that replaces a value, unless it has changed since `snapshot`.
fn replace(snapshot: &Snapshot, key: &str, value: &impl Serialize) -> Result<Txn, ApiError> {
    let value = serde_json::to_vec(value).map_err(|error| errors::internal(&error.to_string()))?;
    Ok(if_unchanged(Txn::put(key.to_owned(), value), snapshot, key))
}

fn if_unchanged(txn: Txn, snapshot: &Snapshot, key: &str) -> Txn {
    let stored = snapshot.get(key.as_bytes());
    txn.with_condition(
        key.to_owned(),
        stored.map_or(Condition::Absent, |it| Condition::Revision(it.mod_revision)),
    )
}

/// Returns the servers, and the nodes that have joined by themselves.
pub(crate) fn cluster(snapshot: &Snapshot, members: &[MemberStatus]) -> Cluster {
    let report_of = |name: &str| read::<Report>(snapshot, &format!("{REPORTS}{name}"));
    let mut hosts = BTreeMap::new();
    for member in members {
        let is_leader = member.is_leader;
        let is_reachable = member.applied.is_some();
        let state = Member {
            is_leader,
            is_reachable,
            available_bytes: member.available_bytes,
        };
        let name = format!("server/{}", member.name);
        let report = report_of(&name);
        hosts.insert(
            name,
            Host {
                id: member.id.to_string(),
                member: Some(state),
                report,
            },
        );
    }
    for (key, claim) in snapshot.prefix(storage_keys::NODE_NAMES) {
        let node = String::from_utf8_lossy(&key[storage_keys::NODE_NAMES.len()..]);
        // A host that has abandoned its join has a claim, but will never report.
        if snapshot
            .get(&storage_keys::object("", "nodes", "", &node))
            .is_none()
        {
            continue;
        }
        let name = format!("node/{node}");
        let uid = String::from_utf8_lossy(&claim.value()).into_owned();
        let report = report_of(&name);
        // A node can report anything, but cannot choose its UID.
        let follows_server = report.as_ref().is_some_and(|report| report.follows_server)
            && node_names::server_name(&uid)
                .is_some_and(|server| members.iter().any(|it| it.name == server));
        if !follows_server {
            hosts.insert(
                name,
                Host {
                    id: uid,
                    member: None,
                    report,
                },
            );
        }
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

/// Returns the name of a Node whose host is being rebooted. A drain does not count, because its reboot waits for an
/// upgrade. A host that is late counts as one that is off.
fn name_if_rebooting(node: &[u8]) -> Option<String> {
    let annotation = json_scan::text(node, &["metadata", "annotations", REBOOT])?;
    // Error ignored: what cannot be read reboots nothing.
    let state: Reboot = serde_json::from_str(&annotation).ok()?;
    let is_down = state.phase == reboot::Phase::Rebooting && !state.is_late(jiff::Timestamp::now());
    json_scan::text(node, &["metadata", "name"])
        .filter(|_| is_down)
        .map(String::from)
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
                Ok(json_response(&cluster(&*self.latest().await?, &members)))
            }
            (&Method::POST, PATH) => Ok(json_response(
                &self.start_rollout(parse_body(request)?).await?,
            )),
            (&Method::POST, REPORT) if request.body.len() > MAX_REPORT_BYTES => {
                Err(errors::bad_request("the report is too large"))
            }
            (&Method::POST, REPORT) => Ok(json_response(
                &self.report(parse_body(request)?, caller).await?,
            )),
            (_, PATH | REPORT) => Err(Status::method_not_allowed_here().into()),
            _ => Err(errors::no_such_path()),
        }
    }

    /// Refuses a joining node whose version does not work with this server.
    pub(crate) fn check_node_version(&self, protocol: u32) -> Result<(), ApiError> {
        version::check_peer(protocol).map_err(|error| errors::bad_request(&error.to_string()))
    }

    /// Refuses a joining server whose version does not work with this one, or cannot read the store.
    pub(crate) async fn check_server_version(&self, protocol: u32) -> Result<(), ApiError> {
        self.check_node_version(protocol)?;
        let cluster = cluster_version(&*self.latest().await?);
        if protocol < cluster {
            return Err(errors::bad_request(&format!(
                "the cluster version is {cluster}, but the joining server has protocol version {protocol}; install the binary of the other servers"
            )));
        }
        Ok(())
    }

    fn binaries_dir(&self) -> Result<std::path::PathBuf, ApiError> {
        self.binaries_dir
            .clone()
            .ok_or_else(|| errors::bad_request("this server cannot store binaries"))
    }

    /// Returns whether the conditions of the transaction were met.
    pub(crate) async fn try_commit(&self, txn: Txn) -> Result<bool, ApiError> {
        let outcome = self
            .store
            .commit(txn)
            .await
            .map_err(|error| commit_failure(&error))?;
        Ok(matches!(outcome, TxnOutcome::Committed { .. }))
    }

    async fn start_rollout(&self, request: Request) -> Result<Rollout, ApiError> {
        for binary in request.binaries() {
            binaries::complete(self.binaries_dir()?, binary.clone()).await?;
        }

        let members = self.store.members().await;
        let snapshot = self.latest().await?;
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
        let mut txn = if_unchanged(
            replace(&snapshot, ROLLOUT_KEY, &rollout)?,
            &snapshot,
            VERSION_KEY,
        );
        txn.ops
            .extend(reports_of_removed_hosts(&snapshot, &cluster).map(|key| Op::Delete { key }));
        if !self.try_commit(txn).await? {
            return Err(errors::conflict(
                "the previous upgrade has just made progress; try again",
            ));
        }
        Ok(rollout)
    }

    /// Stores a report if it has changed, and returns what the host is to do. Without a rollout, this reads only the
    /// local state.
    async fn report(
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
        let key = format!("{REPORTS}{name}");
        let snapshot = self.store.snapshot();
        if read::<Report>(&snapshot, &key).as_ref() != Some(&report)
            && !self.try_commit(replace(&snapshot, &key, &report)?).await?
        {
            return Err(errors::conflict(
                "another report of this host was stored meanwhile; try again",
            ));
        }
        let mut rollout = snapshot
            .get(ROLLOUT_KEY.as_bytes())
            .and_then(|it| self.rollout.decode(&it.value()));
        if let Some(rollout) = &mut rollout
            && !rollout.done.contains(&name)
            && report.phase(rollout) == Some(&Phase::Done)
            && Arc::make_mut(rollout).record_done(&name, &report)
        {
            // After a conflict, the next report records it.
            self.try_commit(replace(&snapshot, ROLLOUT_KEY, rollout.as_ref())?)
                .await?;
        }
        let has_order = rollout.is_some_and(|rollout| {
            !rollout.done.contains(&name)
                && rollout.hosts.contains(&name)
                && !matches!(report.phase(&rollout), Some(Phase::Failed(_)))
        });
        let version = cluster_version(&snapshot);
        // During a trial, the answer must prove that the host works with a quorum.
        let needs_quorum =
            report.is_on_trial() || (report.server.is_some() && report.build.protocol > version);
        if !has_order && !needs_quorum {
            return Ok(Instruction {
                cluster_version: version,
                order: None,
            });
        }
        self.instruct(&name, &report.build.architecture).await
    }

    /// Raises the cluster version if it is time, and gives a host its turn if it may restart.
    async fn instruct(&self, name: &str, architecture: &str) -> Result<Instruction, ApiError> {
        let members = self.store.members().await;
        let snapshot = self.latest().await?;
        let cluster = cluster(&snapshot, &members);
        let mut instruction = Instruction {
            cluster_version: cluster.version,
            order: None,
        };
        if let Some(version) = cluster.raised_version()
            && self
                .try_commit(if_unchanged(
                    replace(&snapshot, VERSION_KEY, &version)?,
                    &snapshot,
                    ROLLOUT_KEY,
                ))
                .await?
        {
            instruction.cluster_version = version;
        }
        let is_pending =
            !cluster.has_failed() && cluster.pending().iter().any(|(host, _)| *host == name);
        let Some(mut rollout) = cluster.rollout.clone().filter(|_| is_pending) else {
            return Ok(instruction);
        };
        rollout.turn = Some(name.to_owned());
        let may_restart = cluster.may_restart(name)
            && self
                .try_commit(replace(&snapshot, ROLLOUT_KEY, &rollout)?)
                .await?;
        let sources = sources(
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

/// Merges the addresses of the servers. The best one of each comes first, because a host of the previous release tries
/// them one after the other.
fn sources(servers: impl Iterator<Item = Vec<String>>) -> Vec<String> {
    let mut ranked =
        Vec::from_iter(servers.flat_map(|addresses| addresses.into_iter().enumerate()));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

fn reports_of_removed_hosts(snapshot: &Snapshot, cluster: &Cluster) -> impl Iterator<Item = Bytes> {
    let is_removed = |key: &Bytes| {
        let name = String::from_utf8_lossy(&key[REPORTS.len()..]);
        match name.strip_prefix("node/") {
            Some(node) => snapshot.get(&storage_keys::node_name(node)).is_none(),
            None => !cluster.hosts.contains_key(&*name),
        }
    };
    snapshot
        .prefix(REPORTS.as_bytes())
        .map(|(key, _)| key.clone())
        .filter(is_removed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A server of the previous version must be able to read what is written before the cluster version is raised. To
    /// change a format, raise the protocol version, and write the previous format while `cluster_version` is lower.
    #[test]
    fn formats_of_the_store_belong_to_a_protocol_version() {
        let formats = (store_core::command::FORMAT, store_core::checkpoint::VERSION);
        assert_eq!((version::own().protocol, formats), (1, (2, 2)));
    }

    #[test]
    fn best_address_of_each_server_comes_first() {
        let servers = [["a-overlay", "a-private"], ["b-public", "b-overlay"]];
        let merged = sources(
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
