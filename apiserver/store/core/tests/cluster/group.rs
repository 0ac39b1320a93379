//! Test cluster of replicas on simulated disks, with a simulated network and simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::Message;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha20Rng;
use store_core::checkpoint::{self, ChunkEncoder};
use store_core::crypt::{EncryptionKey, EncryptionKeys};
use store_core::membership::Member;
use store_core::raft_node::{
    ConfChangeError, ConfChangeRequest, RaftEvent, RaftSettings, RequestError,
};
use store_core::recovery::Bootstrap;
use store_core::replica::{BackgroundJob, Replica, ReplicaFailure, ReplicaOutput, ReplicaSettings};
use store_core::{Txn, TxnOutcome};

use crate::sim_disk::SimDisk;

/// Result of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestResult {
    Outcome(TxnOutcome),
    /// A read, confirmed at this revision.
    Confirmed(u64),
    Rejected(RequestError),
    Changed(Result<u64, ConfChangeError>),
}

pub struct Machine {
    pub replica: Option<Replica>,
    pub disk: SimDisk,
    pub stopped: Option<String>,
    /// Number of installed snapshots, and the last published revision.
    pub replaced: usize,
    pub published: u64,
    /// Number of starts, used as the start time.
    pub boots: u64,
    start: Bootstrap,
}

/// Network faults.
#[derive(Clone, Debug)]
pub struct NetworkConditions {
    pub loss: f64,
    pub repeat: f64,
    pub delay_ms: i64,
}

enum Packet {
    Message(Message),
    Snapshot {
        message: Box<Message>,
        chunks: Vec<Vec<u8>>,
    },
    SnapshotSent {
        member: u64,
        ok: bool,
    },
    Removed,
}

pub struct Group {
    pub machines: BTreeMap<u64, Machine>,
    pub now_ms: i64,
    pub network: NetworkConditions,
    /// Broken connections: sender and receiver.
    pub blocked_links: BTreeSet<(u64, u64)>,
    pub results: BTreeMap<u64, RequestResult>,
    pub settings: RaftSettings,
    /// Jobs that wait for [`Group::run_jobs`]; `None` to run jobs immediately.
    pub jobs: Option<Vec<(u64, Box<BackgroundJob>)>>,
    in_flight: BTreeMap<(i64, u64), (u64, u64, Packet)>,
    next_packet: u64,
    next_request_id: u64,
    rng: ChaCha20Rng,
}

pub const RELIABLE_NETWORK: NetworkConditions = NetworkConditions {
    loss: 0.0,
    repeat: 0.0,
    delay_ms: 3,
};
pub const LOSSY_NETWORK: NetworkConditions = NetworkConditions {
    loss: 0.1,
    repeat: 0.1,
    delay_ms: 30,
};

impl Group {
    /// Creates a cluster with one member.
    pub fn new(seed: u64) -> Self {
        let mut settings = RaftSettings::new(1);
        settings.checkpoint_log_bytes = 20_000;
        settings.catch_up_bytes = 4000;
        settings.hash_check_ticks = 10;
        settings.idle_hash_check_ticks = 10;
        let mut group = Self {
            machines: BTreeMap::new(),
            now_ms: 0,
            network: RELIABLE_NETWORK,
            blocked_links: BTreeSet::new(),
            results: BTreeMap::new(),
            settings,
            jobs: None,
            in_flight: BTreeMap::new(),
            next_packet: 0,
            next_request_id: 0,
            rng: ChaCha20Rng::seed_from_u64(seed),
        };
        group.add_machine(1, Bootstrap::NewCluster(member(1)));
        group
    }

    /// Creates a cluster with `count` voters.
    pub fn with_members(count: u64, seed: u64) -> Self {
        let mut group = Self::new(seed);
        for id in 2..=count {
            let request_id = group.change(1, ConfChangeRequest::Add(member(id)));
            assert_eq!(group.wait_for(request_id), RequestResult::Changed(Ok(id)));
            group.add_machine(id, Bootstrap::Join(member(id)));
            group.wait_until(10_000, |group| group.voters(1).contains(&id));
        }
        // Wait until all members know all voters; otherwise they cannot elect a leader on their
        // own.
        let all = |group: &Self| {
            group
                .ids()
                .into_iter()
                .all(|id| group.voters(id).len() == count as usize)
        };
        group.wait_until(10_000, |group| all(group) && group.is_converged());
        group
    }

    /// Adds a machine with an empty disk and starts it.
    pub fn add_machine(&mut self, id: u64, start: Bootstrap) {
        let machine = Machine {
            replica: None,
            disk: SimDisk::new(),
            stopped: None,
            replaced: 0,
            published: 0,
            boots: 0,
            start,
        };
        self.machines.insert(id, machine);
        self.boot(id);
    }

    pub fn boot(&mut self, id: u64) {
        let settings = RaftSettings {
            member: id,
            ..self.settings
        };
        let machine = self.machines.get_mut(&id).expect("a machine");
        machine.boots += 1;
        let incarnation = machine.boots;
        let mut seed = [id as u8; 32];
        seed[1] = incarnation as u8;
        seed[2] = self.rng.random();
        let settings = ReplicaSettings {
            node: settings,
            start: machine.start.clone(),
            segment_bytes: 1 << 17,
            incarnation,
            seed,
        };
        let keys = EncryptionKeys::new(EncryptionKey::new(id, [id as u8; 32]), vec![]);
        match Replica::open(Arc::new(machine.disk.clone()), keys, &settings, self.now_ms) {
            Ok((mut replica, _)) => {
                let outputs = replica.take_outputs();
                let first = outputs.iter().find_map(|output| match output {
                    ReplicaOutput::Publish(batch) => Some(batch.events.first()?.revision - 1),
                    _ => None,
                });
                machine.published = first.unwrap_or(replica.snapshot().revision());
                machine.replica = Some(replica);
                outputs
                    .into_iter()
                    .for_each(|output| self.run_output(id, output));
                self.run_outputs(id);
            }
            Err(error) => machine.stopped = Some(error.to_string()),
        }
    }

    /// Stops a machine like `kill -9`, or with `power` like a power failure.
    pub fn crash(&mut self, id: u64, power: bool) {
        let machine = self.machines.get_mut(&id).expect("a machine");
        machine.replica = None;
        if power {
            machine.disk.power_cut(&mut self.rng);
        }
    }

    pub fn replica(&self, id: u64) -> &Replica {
        self.machines[&id]
            .replica
            .as_ref()
            .expect("a running replica")
    }

    pub fn commit(&mut self, id: u64, txn: Txn) -> u64 {
        let request_id = self.request_id();
        let now = self.now_ms;
        self.with_replica(id, |replica| replica.commit(vec![(request_id, txn)], now));
        request_id
    }

    pub fn read(&mut self, id: u64) -> u64 {
        let request_id = self.request_id();
        self.send_event(id, RaftEvent::ReadIndex { request_id });
        request_id
    }

    pub fn change(&mut self, id: u64, change: ConfChangeRequest) -> u64 {
        let request_id = self.request_id();
        self.send_event(id, RaftEvent::Change { request_id, change });
        request_id
    }

    /// Writes a value and waits for the acknowledgement.
    pub fn put(&mut self, id: u64, key: &str, value: &str) {
        let request_id = self.commit(id, Txn::put(key.to_owned(), value.to_owned()));
        let result = self.wait_for(request_id);
        assert!(
            matches!(result, RequestResult::Outcome(TxnOutcome::Committed { .. })),
            "{key}: {result:?}"
        );
    }

    pub fn wait_for(&mut self, request_id: u64) -> RequestResult {
        self.wait_until(30_000, |group| group.results.contains_key(&request_id));
        self.results[&request_id].clone()
    }

    /// Advances the time until a condition is true.
    pub fn wait_until(&mut self, ms: i64, condition: impl Fn(&Self) -> bool) {
        let end = self.now_ms + ms;
        while !condition(self) {
            assert!(self.now_ms < end, "not within {ms} ms: {}", self.describe());
            self.advance_time(1);
        }
    }

    pub fn advance_time(&mut self, ms: i64) {
        for _ in 0..ms {
            self.now_ms += 1;
            while let Some(entry) = self.in_flight.first_entry()
                && entry.key().0 <= self.now_ms
            {
                let (from, to, packet) = entry.remove();
                self.deliver(from, to, packet);
            }
            for id in self.ids() {
                let due = self.machines[&id]
                    .replica
                    .as_ref()
                    .and_then(|replica| replica.node().poll_timeout());
                if due.is_some_and(|at| at <= self.now_ms) {
                    self.send_event(id, RaftEvent::Tick);
                }
            }
        }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    /// Returns the leader with the highest term.
    pub fn leader(&self) -> Option<u64> {
        let running = self
            .machines
            .iter()
            .filter_map(|(id, machine)| Some((*id, machine.replica.as_ref()?)));
        let leaders = running.filter(|(_, replica)| replica.node().is_leader());
        leaders
            .max_by_key(|(_, replica)| replica.node().term())
            .map(|(id, _)| id)
    }

    pub fn wait_for_leader(&mut self) -> u64 {
        self.wait_until(10_000, |group| group.leader().is_some());
        self.leader().expect("a leader")
    }

    pub fn other_than(&self, id: u64) -> u64 {
        self.ids()
            .into_iter()
            .find(|other| *other != id)
            .expect("another")
    }

    pub fn voters(&self, id: u64) -> Vec<u64> {
        self.replica(id).node().conf_state().voters.clone()
    }

    /// Breaks the connections of a member to all others.
    pub fn isolate(&mut self, id: u64) {
        for other in self.ids() {
            self.blocked_links.insert((id, other));
            self.blocked_links.insert((other, id));
        }
    }

    /// Returns whether all running members have the same state.
    pub fn is_converged(&self) -> bool {
        let replicas = self
            .machines
            .values()
            .filter_map(|machine| machine.replica.as_ref());
        let states: BTreeSet<_> = replicas
            .map(|replica| (replica.snapshot().revision(), replica.snapshot().hash()))
            .collect();
        states.len() == 1
    }

    pub fn describe(&self) -> String {
        let lines = self.machines.iter().map(|(id, machine)| {
            let state = match &machine.replica {
                Some(replica) => format!(
                    "leader {:?} term {} applied {:?} revision {} {:?}",
                    replica.node().leader(),
                    replica.node().term(),
                    replica.node().state().applied(),
                    replica.snapshot().revision(),
                    replica.node().conf_state(),
                ),
                None => format!("down {:?}", machine.stopped),
            };
            format!("{id}: {state}\n")
        });
        lines.collect()
    }

    pub fn send_event(&mut self, id: u64, event: RaftEvent) {
        let now = self.now_ms;
        self.with_replica(id, |replica| replica.handle(event, now));
    }

    fn request_id(&mut self) -> u64 {
        self.next_request_id += 1;
        self.next_request_id
    }

    fn with_replica(
        &mut self,
        id: u64,
        act: impl FnOnce(&mut Replica) -> Result<(), ReplicaFailure>,
    ) {
        let machine = self.machines.get_mut(&id).expect("a machine");
        let Some(replica) = &mut machine.replica else {
            return;
        };
        let done = act(replica);
        self.run_outputs(id);
        if let Err(stopped) = done {
            let machine = self.machines.get_mut(&id).expect("a machine");
            machine.replica = None;
            machine.stopped = Some(stopped.to_string());
        }
    }

    fn run_outputs(&mut self, id: u64) {
        loop {
            let machine = self.machines.get_mut(&id).expect("a machine");
            let Some(replica) = &mut machine.replica else {
                return;
            };
            let outputs = replica.take_outputs();
            if outputs.is_empty() {
                return;
            }
            for output in outputs {
                self.run_output(id, output);
            }
        }
    }

    fn run_output(&mut self, id: u64, output: ReplicaOutput) {
        let machine = self.machines.get_mut(&id).expect("a machine");
        match output {
            ReplicaOutput::Publish(batch) => {
                for event in &batch.events {
                    assert_eq!(
                        event.revision,
                        machine.published + 1,
                        "member {id} missed an event"
                    );
                    machine.published = event.revision;
                }
                for (request_id, outcome) in batch.outcomes {
                    let existing = self
                        .results
                        .insert(request_id, RequestResult::Outcome(outcome));
                    assert_eq!(existing, None, "a request has one result");
                }
            }
            ReplicaOutput::ResetState(snapshot) => {
                machine.replaced += 1;
                machine.published = snapshot.revision();
            }
            ReplicaOutput::Confirm(request_ids) => {
                let revision = machine.published;
                self.results.extend(
                    request_ids
                        .into_iter()
                        .map(|request_id| (request_id, RequestResult::Confirmed(revision))),
                );
            }
            ReplicaOutput::Refuse(rejected) => {
                for (request_id, error) in rejected {
                    let existing = self
                        .results
                        .insert(request_id, RequestResult::Rejected(error));
                    assert_eq!(existing, None, "a request has one result");
                }
            }
            ReplicaOutput::DiskFull(request_ids) => panic!("disk full for {request_ids:?}"),
            ReplicaOutput::ConfChangeDone { request_id, result } => {
                self.results
                    .insert(request_id, RequestResult::Changed(result));
            }
            ReplicaOutput::Send(messages) => {
                for message in messages {
                    let to = message.to;
                    self.send(id, to, Packet::Message(message));
                }
            }
            ReplicaOutput::SendSnapshot {
                message,
                checkpoint,
            } => {
                let to = message.to;
                let mut source = ChunkEncoder::new(*checkpoint);
                let chunks = std::iter::from_fn(|| source.next_chunk(Vec::new())).collect();
                self.send(id, to, Packet::Snapshot { message, chunks });
            }
            ReplicaOutput::Job(job) => match &mut self.jobs {
                Some(jobs) => jobs.push((id, job)),
                None => self.run_job(id, *job),
            },
        }
    }

    fn run_job(&mut self, id: u64, job: BackgroundJob) {
        let Some(event) = job.run().event else { return };
        let now = self.now_ms;
        let machine = self.machines.get_mut(&id).expect("a machine");
        if let Some(replica) = &mut machine.replica
            && let Err(stopped) = replica.handle(event, now)
        {
            machine.stopped = Some(stopped.to_string());
            machine.replica = None;
        }
    }

    /// Runs the waiting jobs, newest first. Later jobs run immediately.
    pub fn run_jobs(&mut self) {
        for (id, job) in self.jobs.take().into_iter().flatten().rev() {
            self.run_job(id, *job);
            self.run_outputs(id);
        }
    }

    fn send(&mut self, from: u64, to: u64, packet: Packet) {
        let lost = self.rng.random_bool(self.network.loss);
        if let Packet::Message(message) = &packet
            && self.rng.random_bool(self.network.repeat)
        {
            let duplicate = Packet::Message(message.clone());
            self.schedule(from, to, duplicate);
        }
        match packet {
            // The sender of a snapshot learns whether it arrived.
            Packet::Snapshot { message, .. } if lost => {
                let to = message.to;
                self.schedule(
                    to,
                    from,
                    Packet::SnapshotSent {
                        member: to,
                        ok: false,
                    },
                );
            }
            _ if lost => {}
            packet => self.schedule(from, to, packet),
        }
    }

    fn schedule(&mut self, from: u64, to: u64, packet: Packet) {
        let slow = if matches!(packet, Packet::Snapshot { .. }) {
            50
        } else {
            1
        };
        let at = self.now_ms + slow + self.rng.random_range(0..=self.network.delay_ms);
        self.next_packet += 1;
        self.in_flight
            .insert((at, self.next_packet), (from, to, packet));
    }

    fn deliver(&mut self, from: u64, to: u64, packet: Packet) {
        let running = self
            .machines
            .get(&to)
            .is_some_and(|machine| machine.replica.is_some());
        match packet {
            Packet::SnapshotSent { member, ok } => {
                self.send_event(to, RaftEvent::SnapshotSent { member, ok })
            }
            Packet::Removed => self.send_event(to, RaftEvent::Removed),
            Packet::Snapshot { message, .. }
                if !running || self.blocked_links.contains(&(from, to)) =>
            {
                let to = message.to;
                self.schedule(
                    to,
                    from,
                    Packet::SnapshotSent {
                        member: to,
                        ok: false,
                    },
                );
            }
            _ if !running || self.blocked_links.contains(&(from, to)) => {}
            _ if self.replica(to).node().state().members().was_removed(from) => {
                self.schedule(to, from, Packet::Removed);
            }
            Packet::Message(message) => self.send_event(to, RaftEvent::Message(Box::new(message))),
            Packet::Snapshot { message, chunks } => {
                let machine = self.machines.get_mut(&to).expect("a machine");
                let replica = machine.replica.as_mut().expect("a running replica");
                let received = replica
                    .receiver(checkpoint::VERSION)
                    .and_then(|mut receiver| {
                        chunks
                            .into_iter()
                            .try_for_each(|chunk| receiver.push(&chunk.into()))?;
                        receiver.finish()
                    });
                let received = match received {
                    Ok(received) => received,
                    Err(error) => {
                        machine.replica = None;
                        machine.stopped = Some(error.to_string());
                        self.schedule(
                            to,
                            from,
                            Packet::SnapshotSent {
                                member: to,
                                ok: false,
                            },
                        );
                        return;
                    }
                };
                self.send_event(to, RaftEvent::InstallSnapshot { message, received });
                self.schedule(
                    to,
                    from,
                    Packet::SnapshotSent {
                        member: to,
                        ok: true,
                    },
                );
            }
        }
    }
}

pub fn member(id: u64) -> Member {
    Member {
        name: format!("member-{id}"),
        address: format!("host-{id}:6443"),
    }
}
