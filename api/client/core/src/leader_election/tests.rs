//! Tests of leader election, in virtual time.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::*;

/// One Lease and its candidates, in virtual time.
struct Simulation {
    lease: Option<Lease>,
    version: u64,
    now: MonotonicTime,
    rng: ChaCha8Rng,
}

impl Simulation {
    fn new() -> Self {
        Self {
            lease: None,
            version: 0,
            now: MonotonicTime::ZERO,
            rng: ChaCha8Rng::seed_from_u64(5),
        }
    }

    fn now(&self) -> ClockReading {
        let wall = Timestamp::UNIX_EPOCH + jiff::SignedDuration::try_from(self.now).expect("short");
        ClockReading {
            moment: self.now,
            wall,
        }
    }

    fn serve(&mut self, action: ElectionAction) -> ElectionEvent {
        let write = match action {
            ElectionAction::Read => return ElectionEvent::Read(self.lease.clone().map(Box::new)),
            ElectionAction::Create(_) if self.lease.is_some() => return ElectionEvent::Failed,
            ElectionAction::Create(lease) => lease,
            ElectionAction::Update(lease) => {
                let current = self
                    .lease
                    .as_ref()
                    .and_then(|lease| lease.metadata.resource_version.clone());
                if current != lease.metadata.resource_version {
                    return ElectionEvent::Failed;
                }
                lease
            }
        };
        self.version += 1;
        let mut lease = *write;
        lease.metadata.resource_version = Some(self.version.to_string());
        self.lease = Some(lease.clone());
        ElectionEvent::Written(Box::new(lease))
    }

    /// Runs a candidate for one step. Its requests fail if it is not `reachable`.
    fn step(&mut self, candidate: &mut LeaderElector, reachable: bool) {
        let now = self.now();
        candidate.handle(ElectionEvent::Timeout, now, &mut self.rng);
        while let Some(action) = candidate.poll_action(now) {
            let response = if reachable {
                self.serve(action)
            } else {
                ElectionEvent::Failed
            };
            candidate.handle(response, now, &mut self.rng);
        }
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }
}

fn candidate(identity: &str) -> LeaderElector {
    LeaderElector::new(LeaderElectionConfig::new(
        ObjectKey::new("kube-system", "x"),
        identity,
    ))
}

fn leads(candidate: &LeaderElector) -> bool {
    matches!(candidate.role(), LeaderRole::Leader { .. })
}

#[test]
fn first_candidate_stays_leader_while_it_renews() {
    let mut simulation = Simulation::new();
    let mut a = candidate("a");
    let mut b = candidate("b");
    for _ in 0..100 {
        simulation.step(&mut a, true);
        simulation.step(&mut b, true);
        assert_eq!(a.role(), &LeaderRole::Leader { transitions: 0 });
        assert!(!leads(&b));
        simulation.advance(1);
    }
    assert_eq!(
        b.role(),
        &LeaderRole::Follower {
            leader: Some("a".into())
        }
    );
}

#[test]
fn disconnected_leader_steps_down_before_another_takes_over() {
    let mut simulation = Simulation::new();
    let mut a = candidate("a");
    let mut b = candidate("b");
    let mut taken_over = None;
    for second in 0..60 {
        simulation.step(&mut a, second < 5);
        simulation.step(&mut b, true);
        assert!(!(leads(&a) && leads(&b)), "two leaders at {second}");
        if leads(&b) && taken_over.is_none() {
            taken_over = Some(second);
        }
        simulation.advance(1);
    }
    let taken_over = taken_over.expect("b takes over");
    assert!((19..=26).contains(&taken_over), "{taken_over}");
    assert_eq!(b.role(), &LeaderRole::Leader { transitions: 1 });
    for _ in 0..10 {
        simulation.step(&mut a, true);
        simulation.step(&mut b, true);
        simulation.advance(1);
    }
    assert_eq!(
        a.role(),
        &LeaderRole::Follower {
            leader: Some("b".into())
        }
    );
}

#[test]
fn released_lease_can_be_acquired_immediately() {
    let mut simulation = Simulation::new();
    let mut a = candidate("a");
    let mut b = candidate("b");
    simulation.step(&mut a, true);
    simulation.step(&mut b, true);
    let now = simulation.now();
    a.handle(ElectionEvent::Release, now, &mut simulation.rng);
    assert!(!leads(&a));
    simulation.step(&mut a, true);
    assert!(a.is_stopped());
    assert_eq!(a.poll_action(now), None);
    simulation.advance(5);
    simulation.step(&mut b, true);
    assert_eq!(b.role(), &LeaderRole::Leader { transitions: 1 });
}

/// Releases a leader while it renews the Lease. The response of the renewal arrives only if `responded`.
fn released_while_renewing(simulation: &mut Simulation, responded: bool) -> LeaderElector {
    let mut leader = candidate("a");
    simulation.step(&mut leader, true);
    simulation.advance(2);
    let now = simulation.now();
    leader.handle(ElectionEvent::Timeout, now, &mut simulation.rng);
    let read = leader.poll_action(now).expect("a read");
    let lease = simulation.serve(read);
    leader.handle(lease, now, &mut simulation.rng);
    let renewal = leader.poll_action(now).expect("a renewal");
    leader.handle(ElectionEvent::Release, now, &mut simulation.rng);
    assert_eq!(
        leader.poll_action(now),
        None,
        "the next action depends on the response"
    );
    let written = simulation.serve(renewal);
    leader.handle(
        if responded {
            written
        } else {
            ElectionEvent::Failed
        },
        now,
        &mut simulation.rng,
    );
    leader
}

#[test]
fn lease_is_released_after_a_pending_renewal() {
    for responded in [true, false] {
        let mut simulation = Simulation::new();
        let mut leader = released_while_renewing(&mut simulation, responded);
        simulation.advance(1);
        simulation.step(&mut leader, true);
        assert!(leader.is_stopped());
        let is_released = simulation
            .lease
            .as_ref()
            .is_some_and(|lease| holder(lease).is_none());
        assert!(is_released, "responded: {responded}");
    }
}

#[test]
fn release_gives_up_after_one_retry_period() {
    let mut simulation = Simulation::new();
    let mut leader = released_while_renewing(&mut simulation, false);
    let start = simulation.now;
    while !leader.is_stopped() {
        simulation.now = leader.poll_timeout().expect("a timeout");
        simulation.step(&mut leader, false);
    }
    assert_eq!(simulation.now - start, leader.config.retry_period);
}

#[test]
fn only_one_of_two_concurrent_candidates_becomes_leader() {
    let mut simulation = Simulation::new();
    let mut a = candidate("a");
    let mut b = candidate("b");
    let now = simulation.now();
    for candidate in [&mut a, &mut b] {
        assert_eq!(candidate.poll_action(now), Some(ElectionAction::Read));
        candidate.handle(ElectionEvent::Read(None), now, &mut simulation.rng);
    }
    simulation.step(&mut a, true);
    simulation.step(&mut b, true);
    assert!(leads(&a) && !leads(&b));
}

const RAFT_LEADER: RaftLeaderOptions = RaftLeaderOptions {
    renew_period: Duration::from_secs(60),
    takeover_after: Duration::from_secs(300),
};

/// Three servers. The first is the Raft leader, and holds the Lease.
struct Servers {
    simulation: Simulation,
    candidates: [LeaderElector; 3],
}

impl Servers {
    fn new() -> Self {
        let candidates = ["a", "b", "c"].map(|name| {
            LeaderElector::new(LeaderElectionConfig {
                raft_leader: Some(RAFT_LEADER),
                ..candidate(name).config
            })
        });
        let mut servers = Self {
            simulation: Simulation::new(),
            candidates,
        };
        assert!(
            servers.run(10, &[0, 1, 2]).is_empty(),
            "no server is the Raft leader"
        );
        servers.elect(0);
        assert_eq!(servers.run(1, &[0, 1, 2]), [0]);
        servers
    }

    fn elect(&mut self, leader: usize) {
        let now = self.simulation.now();
        for (index, candidate) in self.candidates.iter_mut().enumerate() {
            candidate.handle(
                ElectionEvent::RaftLeader(index == leader),
                now,
                &mut self.simulation.rng,
            );
        }
    }

    /// Lets time pass, in which only the requests of `reachable` succeed. Returns the leaders at its end.
    fn run(&mut self, seconds: u64, reachable: &[usize]) -> Vec<usize> {
        for _ in 0..seconds {
            for (index, candidate) in self.candidates.iter_mut().enumerate() {
                self.simulation.step(candidate, reachable.contains(&index));
            }
            self.simulation.advance(1);
        }
        (0..3)
            .filter(|index| leads(&self.candidates[*index]))
            .collect()
    }

    /// Returns the number of writes in an hour without faults.
    fn writes_per_hour(&mut self) -> u64 {
        let before = self.simulation.version;
        self.run(3600, &[0, 1, 2]);
        self.simulation.version - before
    }
}

#[test]
fn holder_on_the_raft_leader_renews_once_a_minute() {
    let mut servers = Servers::new();
    assert_eq!(servers.writes_per_hour(), 60);
    assert_eq!(
        servers.candidates[0].role(),
        &LeaderRole::Leader { transitions: 0 }
    );
    assert_eq!(
        servers.simulation.lease.as_ref().and_then(lease_duration),
        Some(Duration::from_secs(120))
    );
}

#[test]
fn holder_on_the_raft_leader_outlasts_a_stalled_disk() {
    let mut servers = Servers::new();
    for _ in 0..600 {
        assert_eq!(servers.run(1, &[]), [0]);
    }
}

#[test]
fn next_raft_leader_replaces_a_dead_holder_after_the_short_duration() {
    let mut servers = Servers::new();
    servers.run(45, &[0, 1, 2]);
    servers.elect(1);
    assert!(servers.run(14, &[1, 2]).is_empty());
    assert_eq!(servers.run(2, &[1, 2]), [1]);
}

#[test]
fn holder_keeps_the_lease_until_another_raft_leader_has_lasted() {
    let mut servers = Servers::new();
    for leader in [1, 2, 0, 1] {
        servers.elect(leader);
        for _ in 0..290 {
            assert_eq!(servers.run(1, &[0, 1, 2]), [0]);
        }
    }
    assert_eq!(servers.run(15, &[0, 1, 2]), [1]);
    assert!(servers.writes_per_hour() <= 60);
}

#[test]
fn deleted_lease_ends_the_term() {
    let mut servers = Servers::new();
    servers.elect(1);
    servers.simulation.lease = None;
    assert_eq!(servers.run(3, &[0, 1, 2]), [1]);
}

#[test]
fn holder_whose_renewals_are_too_slow_stops_renewing() {
    let mut servers = Servers::new();
    servers.elect(1);
    let simulation = &mut servers.simulation;
    let holder = &mut servers.candidates[0];

    let mut writes = 0;
    for _ in 0..100 {
        simulation.advance(1);
        holder.handle(
            ElectionEvent::Timeout,
            simulation.now(),
            &mut simulation.rng,
        );
        while let Some(action) = holder.poll_action(simulation.now()) {
            if action != ElectionAction::Read {
                writes += 1;
                simulation.advance(11);
            }
            let response = simulation.serve(action);
            holder.handle(response, simulation.now(), &mut simulation.rng);
        }
    }
    assert_eq!(writes, MAX_SLOW_WRITES);
    assert_eq!(servers.run(20, &[0, 1, 2]), [1]);
}
