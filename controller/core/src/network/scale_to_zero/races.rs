//! Runs the controller against the gates of three gateways, with requests around the time of
//! scaling down.
//!
//! Each watch and each write has a random delay. A stream keeps its order, but overtakes others. A
//! pod is stopped at the moment of its deletion, which is harsher than on a node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use gateway_core::idle::{Gate, MAX_HOLD, Report};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::tests::{NODES, cluster, put_lease, set_available, state};
use super::*;
use crate::fake_cluster::FakeCluster;

/// Number of races.
const RACES: u64 = 300;

/// Deliberate mistake, which the races must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Gateways confirm, but go on forwarding.
    NoHolding,
    /// The controller does not wait for one gateway.
    IgnoredGateway,
    /// Nodes use EndpointSlices from before the round.
    StaleSlices,
}

/// Sequence of messages that keep their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stream {
    Services(usize),
    Slices(usize),
    Lease(usize),
    Controller,
    Pods,
}

enum Event {
    Request(usize),
    /// A pod has responded to a gateway.
    Response(usize, u16),
    State(usize, State),
    /// Revision and pod.
    Slice(usize, u64, Option<u16>),
    Report(usize, Option<Report>),
    Timeout(usize),
    Reconcile,
    Write(Box<PlannedWrite>),
    /// The controllers of Deployment and ReplicaSet act on this number of replicas.
    Scale(i64),
    /// The EndpointSlice controller has seen this pod.
    Publish(Option<u16>),
}

struct Gateway {
    gate: Gate,
    state: State,
    slice: (u64, Option<u16>),
    held: usize,
    reported: Option<Report>,
}

struct Race {
    cluster: FakeCluster,
    gateways: Vec<Gateway>,
    bug: Option<Bug>,
    rng: StdRng,
    now: Duration,
    events: BTreeMap<(Duration, u64), Event>,
    sequence: u64,
    arrivals: BTreeMap<Stream, Duration>,
    /// Pod that runs. Its number is its port.
    pod: Option<u16>,
    started_pods: u16,
    /// Number of reconciles and writes that are in progress.
    controller_work: usize,
    is_dirty: bool,
    failures: usize,
    /// Phases of the Service in which requests have arrived.
    hit: Vec<Phase>,
}

impl Race {
    fn run(seed: u64, bug: Option<Bug>) -> Race {
        let cluster = cluster();
        let state = state(&cluster).unwrap();
        let gateway = |_| {
            let gate = Gate::new(state, BTreeSet::new(), Duration::ZERO);
            Gateway {
                gate,
                state,
                slice: (0, None),
                held: 0,
                reported: None,
            }
        };
        let mut race = Race {
            cluster,
            gateways: NODES.map(gateway).into(),
            bug,
            rng: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            events: BTreeMap::new(),
            sequence: 0,
            arrivals: BTreeMap::new(),
            pod: None,
            started_pods: 0,
            controller_work: 0,
            is_dirty: false,
            failures: 0,
            hit: Vec::new(),
        };
        if bug == Some(Bug::IgnoredGateway) {
            race.cluster.remove("nodes", &Key::cluster(NODES[0]));
        }
        race.handle(Event::Scale(2));
        for _ in 0..race.rng.random_range(1..=3) {
            let at = race.rng.random_range(1100..1900);
            let gateway = race.rng.random_range(0..NODES.len());
            race.schedule(Duration::from_millis(at), Event::Request(gateway));
        }
        while let Some(((at, _), event)) = race.events.pop_first() {
            assert!(at < MAX_HOLD, "seed {seed} does not come to rest");
            race.now = at;
            race.handle(event);
        }
        race.failures += race
            .gateways
            .iter()
            .map(|gateway| gateway.held)
            .sum::<usize>();
        race
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    fn send(&mut self, stream: Stream, event: Event) {
        let limit = if self.rng.random_ratio(1, 6) { 300 } else { 20 };
        let at = self.now + Duration::from_millis(self.rng.random_range(0..limit));
        let at = *self
            .arrivals
            .entry(stream)
            .and_modify(|last| *last = at.max(*last))
            .or_insert(at);
        self.schedule(at, event);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Request(index) => {
                self.hit
                    .extend(state(&self.cluster).map(|state| state.phase));
                self.gateways[index].gate.begin(self.now);
                self.gateways[index].held += 1;
                self.poll_gateway(index);
            }
            Event::Response(index, pod) => {
                self.failures += usize::from(self.pod != Some(pod));
                self.gateways[index].gate.end(self.now);
                self.poll_gateway(index);
            }
            Event::State(index, state) => self.configure(index, |gateway| gateway.state = state),
            Event::Slice(index, revision, pod) => {
                self.configure(index, |gateway| gateway.slice = (revision, pod))
            }
            Event::Timeout(index) => self.poll_gateway(index),
            Event::Report(index, report) => {
                put_lease(&mut self.cluster, NODES[index], json!(report));
                self.notify_controller();
            }
            Event::Reconcile => {
                self.is_dirty = false;
                let plan = self
                    .cluster
                    .plan::<ScaleToZeroController>(&Key::new("default", "web"));
                for write in plan.actions() {
                    self.controller_work += 1;
                    self.send(Stream::Controller, Event::Write(Box::new(write.clone())));
                }
                self.finish_controller_work();
            }
            Event::Write(write) => self.write(*write),
            Event::Scale(replicas) => {
                self.started_pods += u16::from(replicas > 0 && self.pod.is_none());
                self.pod = (replicas > 0).then_some(self.started_pods);
                self.send(Stream::Pods, Event::Publish(self.pod));
            }
            Event::Publish(pod) => self.publish(pod),
        }
    }

    fn notify_controller(&mut self) {
        self.is_dirty = true;
        if self.controller_work == 0 {
            self.controller_work = 1;
            self.send(Stream::Controller, Event::Reconcile);
        }
    }

    fn finish_controller_work(&mut self) {
        self.controller_work -= 1;
        if self.is_dirty {
            self.notify_controller();
        }
    }

    fn write(&mut self, write: PlannedWrite) {
        let read = |cluster: &FakeCluster| {
            (
                state(cluster).unwrap(),
                cluster.get("deployments", "web")["spec"]["replicas"]
                    .as_i64()
                    .unwrap(),
            )
        };
        let (old_state, old_replicas) = read(&self.cluster);
        self.cluster.apply(write);
        let (state, replicas) = read(&self.cluster);
        if state != old_state {
            for index in 0..NODES.len() {
                self.send(Stream::Services(index), Event::State(index, state));
            }
        }
        if replicas != old_replicas {
            self.send(Stream::Pods, Event::Scale(replicas));
        }
        self.is_dirty = true;
        self.finish_controller_work();
    }

    fn publish(&mut self, pod: Option<u16>) {
        // The status would make a write of the controller conflict, which `FakeCluster` does not
        // allow.
        if self.controller_work > 0 {
            return self.schedule(self.now + Duration::from_millis(1), Event::Publish(pod));
        }
        let endpoints =
            Vec::from_iter(pod.map(|_| json!({"addresses": [], "targetRef": {"name": "pod"}})));
        let owner = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "name": "web",
            "uid": "",
            "controller": true,
        });
        let metadata =
            json!({"name": "web", "labels": {SERVICE_NAME: "web"}, "ownerReferences": [owner]});
        self.cluster.put(
            "endpointslices",
            json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}),
        );
        let revision =
            self.cluster.get("endpointslices", "web")["metadata"]["resourceVersion"].as_str();
        let revision = revision.unwrap().parse().unwrap();
        for index in 0..NODES.len() {
            self.send(Stream::Slices(index), Event::Slice(index, revision, pod));
        }
        set_available(&mut self.cluster, if pod.is_some() { 2 } else { 0 });
        self.notify_controller();
    }

    fn endpoint(&self, index: usize) -> Option<u16> {
        let Gateway {
            state,
            slice: (revision, pod),
            ..
        } = &self.gateways[index];
        if state.accepts_slices(*revision) || self.bug == Some(Bug::StaleSlices) {
            *pod
        } else {
            None
        }
    }

    fn configure(&mut self, index: usize, change: impl FnOnce(&mut Gateway)) {
        change(&mut self.gateways[index]);
        let endpoints = self
            .endpoint(index)
            .map(|port| SocketAddr::from(([10, 1, 0, 1], port)));
        let gateway = &mut self.gateways[index];
        gateway
            .gate
            .configure(gateway.state, endpoints.into_iter().collect(), self.now);
        self.poll_gateway(index);
    }

    /// Forwards the requests that can pass, and sends the report if it has changed.
    fn poll_gateway(&mut self, index: usize) {
        let may_pass = self.gateways[index].gate.holds_until(self.now).is_none()
            || self.bug == Some(Bug::NoHolding);
        if let Some(pod) = self.endpoint(index)
            && may_pass
        {
            for _ in 0..std::mem::take(&mut self.gateways[index].held) {
                self.failures += usize::from(self.pod != Some(pod));
                let duration = Duration::from_millis(self.rng.random_range(1..400));
                self.schedule(self.now + duration, Event::Response(index, pod));
            }
        }
        let gateway = &mut self.gateways[index];
        let report = gateway.gate.report(self.now);
        let timeout = gateway.gate.poll_timeout(self.now);
        let is_waiting = gateway.held > 0;
        if std::mem::replace(&mut gateway.reported, report) != report {
            self.send(Stream::Lease(index), Event::Report(index, report));
        }
        if let Some(at) = timeout
            && !is_waiting
        {
            self.schedule(at, Event::Timeout(index));
        }
    }
}

#[test]
fn no_request_fails_and_the_deployment_ends_at_zero() {
    let mut hit = Vec::new();
    for seed in 0..RACES {
        let race = Race::run(seed, None);
        assert_eq!((race.failures, race.pod), (0, None), "seed {seed}");
        hit.extend(race.hit);
    }
    for phase in [Phase::Running, Phase::Confirming, Phase::Zero] {
        let count = hit.iter().filter(|reached| **reached == phase).count();
        assert!(
            count >= 50,
            "only {count} requests have arrived in the phase {phase:?}"
        );
    }
}

#[test]
fn races_find_each_deliberate_bug() {
    for bug in [Bug::NoHolding, Bug::IgnoredGateway, Bug::StaleSlices] {
        assert!(
            (0..RACES).any(|seed| Race::run(seed, Some(bug)).failures > 0),
            "{bug:?}"
        );
    }
}
