//! Direct clients of the store. They use a few keys with unique values, transactions with conditions, and linearizable
//! reads, and pass all results to the linearizability checker.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use store_core::{Condition, Txn, TxnOutcome};

use crate::cluster::SimCluster;
use crate::event_loop::{MS, ProcessId, SECOND};
use crate::network::HostId;
use crate::server::{CommitError, SimServer};

const TIMEOUT: u64 = 5 * SECOND;

/// Store client.
struct Client {
    cluster: Rc<SimCluster>,
    host_id: HostId,
    number: u64,
    keys: u64,
    result: u64,
    /// Server for the next request.
    preferred_server: u64,
    done: Rc<Cell<u64>>,
}

/// Result of a write; `None` without a response.
type WriteResult = Option<Result<TxnOutcome, CommitError>>;

/// Starts clients that run until their process is killed. Returns the counter of successful operations.
pub fn start(cluster: &Rc<SimCluster>, process_id: ProcessId, count: u64) -> Rc<Cell<u64>> {
    let done = Rc::new(Cell::new(0));
    let keys = cluster.sim.between(1, 6);
    for number in 0..count {
        let client = Client {
            cluster: cluster.clone(),
            host_id: HostId::Host(1000 + number),
            number,
            keys,
            result: 0,
            preferred_server: cluster.any().map_or(1, |server| server.member),
            done: done.clone(),
        };
        cluster.sim.spawn(process_id, client.run());
    }
    done
}

/// Writes through every member until each has acknowledged a write, for at most `timeout` seconds. Returns the members
/// that have not.
pub async fn write_to_all(cluster: Rc<SimCluster>, timeout: u64) -> BTreeSet<u64> {
    let end = cluster.sim.now() + timeout * SECOND;
    let mut acknowledged = BTreeSet::new();
    let mut number = 0;
    loop {
        cluster.stop_forgotten();
        let mut remaining: BTreeSet<u64> = cluster
            .servers()
            .iter()
            .map(|server| server.member)
            .collect();
        remaining.retain(|member| !acknowledged.contains(member));
        if remaining.is_empty() || cluster.sim.now() >= end {
            return remaining;
        }
        for member in remaining {
            number += 1;
            let txn = Txn::put("/registers/last", format!("last-{member}-{number}"));
            let floor = cluster.checkers.store.acknowledged();
            let result = write(&cluster, HostId::Host(999), member, txn.clone()).await;
            check(&cluster, floor, &txn, &result);
            if matches!(result, Some(Ok(TxnOutcome::Committed { .. }))) {
                acknowledged.insert(member);
            }
        }
        cluster.sim.sleep(SECOND / 5).await;
    }
}

/// Passes the result of a write to the checker.
fn check(cluster: &SimCluster, floor: u64, txn: &Txn, result: &WriteResult) {
    let event_log = cluster.checkers.replicas.event_log();
    let store = &cluster.checkers.store;
    match result {
        Some(Ok(TxnOutcome::Committed { revisions })) => {
            store.committed(&event_log, floor, txn, revisions)
        }
        Some(Ok(TxnOutcome::Conflict { compare })) => {
            store.conflicted(&event_log, floor, txn, *compare)
        }
        Some(Err(CommitError::NotLeader | CommitError::DiskFull)) => store.reject(txn),
        Some(Err(CommitError::Unknown)) | None => {}
    }
}

async fn write(cluster: &Rc<SimCluster>, from: HostId, member: u64, txn: Txn) -> WriteResult {
    let serve =
        |server: Rc<SimServer>| -> crate::cluster::RequestFuture<Result<TxnOutcome, CommitError>> {
            let outcome = server.commit(txn);
            Box::pin(async move { outcome.await.unwrap_or(Err(CommitError::Unknown)) })
        };
    cluster.send_request(from, member, TIMEOUT, serve).await
}

async fn read(
    cluster: &Rc<SimCluster>,
    from: HostId,
    member: u64,
    key: String,
) -> Option<Option<(u64, Option<Bytes>)>> {
    let serve =
        |server: Rc<SimServer>| -> crate::cluster::RequestFuture<Option<(u64, Option<Bytes>)>> {
            let confirmed = server.confirm();
            Box::pin(async move {
                if !confirmed.await.unwrap_or(false) {
                    return None;
                }
                let view = server.view()?;
                let found = view.snapshot.get(key.as_bytes()).map(|entry| entry.value());
                Some((view.snapshot.revision(), found))
            })
        };
    cluster.send_request(from, member, TIMEOUT, serve).await
}

// === impl Client ===

impl Client {
    async fn run(mut self) {
        loop {
            let sim = self.cluster.sim.clone();
            sim.sleep(sim.between(MS, 60 * MS)).await;
            let is_ok = if sim.chance(0.35) {
                self.read().await
            } else {
                self.write().await
            };
            if is_ok {
                self.done.set(self.done.get() + 1);
            } else if let Some(server) = self.cluster.any() {
                self.preferred_server = server.member;
            }
        }
    }

    fn key(&self) -> String {
        format!("/registers/{}", self.cluster.sim.between(0, self.keys))
    }

    async fn read(&mut self) -> bool {
        let key = self.key();
        let floor = self.cluster.checkers.store.acknowledged();
        let found = read(
            &self.cluster,
            self.host_id,
            self.preferred_server,
            key.clone(),
        )
        .await;
        let Some(Some((revision, value))) = found else {
            return false;
        };
        self.cluster.sim.trace(format_args!(
            "client {} reads {key} at {revision}",
            self.number
        ));
        let event_log = self.cluster.checkers.replicas.event_log();
        self.cluster.checkers.store.read(
            &event_log,
            floor,
            key.as_bytes(),
            revision,
            value.as_ref(),
        );
        true
    }

    async fn write(&mut self) -> bool {
        let txn = self.txn();
        let floor = self.cluster.checkers.store.acknowledged();
        let result = write(
            &self.cluster,
            self.host_id,
            self.preferred_server,
            txn.clone(),
        )
        .await;
        self.cluster
            .sim
            .trace(format_args!("client {} writes: {result:?}", self.number));
        check(&self.cluster, floor, &txn, &result);
        matches!(result, Some(Ok(_)))
    }

    fn value(&mut self) -> String {
        let sim = &self.cluster.sim;
        self.result += 1;
        let mut value = format!("{}-{}-", self.number, self.result);
        let length = if sim.chance(0.1) {
            sim.between(100, 5000)
        } else {
            sim.between(0, 60)
        } as usize;
        value.extend(std::iter::repeat_n('.', length));
        value
    }

    fn txn(&mut self) -> Txn {
        let key = self.key();
        let value = self.value();
        let sim = self.cluster.sim.clone();
        let mut txn = match sim.between(0, 10) {
            0 => Txn::delete(key.clone()),
            1 => {
                let mut txn = Txn::put(key.clone(), value);
                let other = Txn::put(self.key(), self.value());
                txn.ops.extend(other.ops);
                txn
            }
            _ => Txn::put(key.clone(), value),
        };
        if sim.chance(0.5) {
            let newest = self.cluster.checkers.replicas.event_log().newest();
            let known = newest.get(key.as_bytes()).map(|(revision, _)| *revision);
            txn = match known {
                Some(revision) if sim.chance(0.8) => {
                    txn.with_condition(key, Condition::Revision(revision))
                }
                Some(_) => txn.with_condition(key, Condition::Present),
                None => txn.with_condition(key, Condition::Absent),
            };
        }
        txn
    }
}
