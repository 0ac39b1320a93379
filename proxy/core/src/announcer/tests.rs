//! Tests of the announcers of several nodes on one network, in simulated time.

use std::net::Ipv4Addr;

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
const STEP_MS: u64 = 5;

struct Node {
    announcer: Announcer,
    /// Time until which the kernel has the address, and answers probes.
    has_address_until: MonotonicTime,
    is_running: bool,
    /// Nodes receive the packets of those with the same number.
    segment: u8,
}

struct Network {
    nodes: Vec<Node>,
    now: MonotonicTime,
    conflicts: Vec<Mac>,
}

fn mac(node: usize) -> Mac {
    [2, 0, 0, 0, 0, node as u8]
}

impl Network {
    /// Starts three nodes. `seed` changes their names, and so their delays.
    fn new(seed: u32) -> Network {
        let node = |number| {
            let mut announcer = Announcer::new(&format!("{seed}-{number}"));
            announcer.set_addresses([ADDRESS].into_iter(), Duration::ZERO);
            Node {
                announcer,
                has_address_until: Duration::ZERO,
                is_running: true,
                segment: 0,
            }
        };
        Network {
            nodes: (0..3).map(node).collect(),
            now: Duration::ZERO,
            conflicts: Vec::new(),
        }
    }

    /// Returns the nodes of a segment whose kernel has the address.
    fn holders(&self, segment: u8) -> Vec<usize> {
        let holds = |node: &Node| node.segment == segment && node.has_address_until > self.now;
        (0..self.nodes.len())
            .filter(|index| holds(&self.nodes[*index]))
            .collect()
    }

    fn run(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds / STEP_MS {
            self.now += Duration::from_millis(STEP_MS);
            // Sender, receiver, and whether it is an announcement. They arrive after all nodes have
            // acted.
            let mut packets = Vec::new();
            for index in 0..self.nodes.len() {
                let node = &mut self.nodes[index];
                let actions = if node.is_running {
                    node.announcer.poll_actions(self.now)
                } else {
                    Vec::new()
                };
                let segment = node.segment;
                for (_, action) in actions {
                    match action {
                        Action::Probe => packets.extend(
                            self.holders(segment)
                                .iter()
                                .map(|from| (*from, index, false)),
                        ),
                        Action::Announce => {
                            self.nodes[index].has_address_until = self.now + ADDRESS_LIFETIME;
                            packets.extend((0..self.nodes.len()).map(|to| (index, to, true)));
                        }
                        Action::Withdraw => self.nodes[index].has_address_until = self.now,
                        Action::ReportConflict(sender) => self.conflicts.push(sender),
                        Action::ReportTakeover => {}
                    }
                }
            }
            for (from, to, is_announcement) in packets {
                if self.nodes[from].segment == self.nodes[to].segment && self.nodes[to].is_running {
                    let claim = Claim {
                        address: ADDRESS,
                        sender: mac(from),
                        is_announcement,
                    };
                    self.nodes[to]
                        .announcer
                        .handle_claim(claim, mac(to), self.now);
                }
            }
        }
    }

    /// Returns the only node of the first segment that has the address.
    #[track_caller]
    fn holder(&self) -> usize {
        let holders = self.holders(0);
        assert_eq!(holders.len(), 1, "{holders:?} at {:?}", self.now);
        holders[0]
    }
}

#[test]
fn address_moves_within_two_seconds_and_has_one_holder_after_a_partition() {
    for seed in 0..100 {
        let mut network = Network::new(seed);
        network.run(600);
        let first = network.holder();
        network.run(3000 + u64::from(seed) * STEP_MS);
        assert_eq!(network.holder(), first);
        network.nodes[first].segment = 1;
        network.run(1700);
        assert_ne!(network.holder(), first);
        network.nodes[first].segment = 0;
        network.run(600);
        network.holder();
        assert!(network.conflicts.is_empty());
    }
}

#[test]
fn address_of_a_suspended_agent_moves_only_after_it_has_expired() {
    for seed in 0..20 {
        let mut network = Network::new(seed);
        network.run(1000);
        let first = network.holder();
        network.nodes[first].is_running = false;
        network.run(14_400);
        assert_eq!(network.holder(), first);
        network.run(2400);
        let second = network.holder();
        network.nodes[first].is_running = true;
        for _ in 0..400 {
            network.run(STEP_MS);
            assert_eq!(network.holder(), second);
        }
        assert!(network.conflicts.is_empty());
    }
}

#[test]
fn node_that_is_no_candidate_any_more_hands_over_and_does_not_preempt() {
    let mut network = Network::new(0);
    network.run(1000);
    let first = network.holder();
    network.nodes[first]
        .announcer
        .set_addresses(std::iter::empty(), network.now);
    network.run(1700);
    let second = network.holder();
    assert_ne!(second, first);
    network.nodes[first]
        .announcer
        .set_addresses([ADDRESS].into_iter(), network.now);
    network.run(3000);
    assert_eq!(network.holder(), second);
}

#[test]
fn address_of_another_host_is_reported_and_not_taken() {
    let mut network = Network::new(0);
    (
        network.nodes[0].is_running,
        network.nodes[0].has_address_until,
    ) = (false, Duration::MAX);
    network.run(30_000);
    assert_eq!(network.holder(), 0);
    assert_eq!(network.conflicts, [mac(0); 2]);
}
