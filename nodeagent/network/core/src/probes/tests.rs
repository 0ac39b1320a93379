//! Tests of the evaluation of probes, for a node with the peer `b`.

use super::*;

const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 1));
const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 1, 0));

/// Each step is a number of rounds and their kind: `+` if the peer answers, `-` if only the node itself does, and `!` if
/// nobody does. `n` is like `-`, with a peer that is not Ready.
#[track_caller]
fn check(steps: &[(u32, char)], is_unreachable: bool, health: NetworkHealth) {
    let mut prober = Prober::default();
    for &(rounds, kind) in steps {
        prober.set_peers(
            &[(
                "b".to_owned(),
                Peer {
                    address: PEER,
                    is_ready: kind != 'n',
                },
            )]
            .into(),
        );
        let answered = match kind {
            '+' => [OWN, PEER].into(),
            '!' => BTreeSet::new(),
            _ => [OWN].into(),
        };
        (0..rounds).for_each(|_| prober.handle_round(OWN, &answered));
    }
    let unreachable = is_unreachable.then(|| "b".to_owned()).into_iter().collect();
    assert_eq!(
        prober.report(),
        ProbeReport {
            unreachable,
            health
        }
    );
}

fn broken() -> NetworkHealth {
    NetworkHealth::Broken(["b".to_owned()].into())
}

#[test]
fn peer_is_unreachable_after_consecutive_failures() {
    check(&[], false, NetworkHealth::Pending);
    check(
        &[(1, '+'), (4, '-'), (1, '+'), (4, '-')],
        false,
        NetworkHealth::Healthy,
    );
    check(&[(1, '+'), (5, '-')], true, NetworkHealth::Pending);
    check(&[(1, '+'), (50, '-')], true, broken());
}

#[test]
fn peer_is_reachable_again_after_consecutive_answers() {
    check(
        &[(1, '+'), (50, '-'), (4, '+'), (1, '-'), (4, '+')],
        true,
        broken(),
    );
    check(
        &[(1, '+'), (50, '-'), (5, '+')],
        false,
        NetworkHealth::Healthy,
    );
}

#[test]
fn peer_that_has_never_answered_is_reported_but_keeps_its_traffic() {
    check(&[(39, '-')], false, NetworkHealth::Pending);
    check(&[(40, '-')], false, broken());
    check(&[(40, '-'), (1, '+')], false, NetworkHealth::Healthy);
}

#[test]
fn lost_node_is_no_fault_of_the_network_also_when_it_returns() {
    check(
        &[(1, '+'), (30, '-'), (100, 'n')],
        true,
        NetworkHealth::Healthy,
    );
    check(
        &[(1, '+'), (30, '-'), (100, 'n'), (30, '-')],
        true,
        NetworkHealth::Pending,
    );
}

#[test]
fn node_that_does_not_answer_itself_reports_no_peer() {
    check(
        &[(1, '+'), (4, '-'), (4, '!')],
        false,
        NetworkHealth::Pending,
    );
    check(
        &[(1, '+'), (50, '-'), (5, '!')],
        false,
        NetworkHealth::ProbesBlocked,
    );
    check(&[(5, '!'), (1, '+')], false, NetworkHealth::Healthy);
}

#[test]
fn peer_with_another_address_starts_without_results() {
    let mut prober = Prober::default();
    let peers = |address| {
        [(
            "b".to_owned(),
            Peer {
                address,
                is_ready: true,
            },
        )]
        .into()
    };
    prober.set_peers(&peers(PEER));
    prober.handle_round(OWN, &[OWN, PEER].into());
    prober.set_peers(&peers([10, 244, 2, 0].into()));
    (0..10).for_each(|_| prober.handle_round(OWN, &[OWN].into()));
    assert_eq!(prober.report(), ProbeReport::default());
}

#[test]
fn each_node_of_a_large_cluster_has_equally_many_probers() {
    let names: Vec<String> = (0..100).map(|number| format!("node-{number}")).collect();
    let mut probers = BTreeMap::<String, usize>::new();
    for own in &names {
        let others = names.iter().filter(|name| *name != own);
        let others = others.map(|name| {
            (
                name.clone(),
                Peer {
                    address: PEER,
                    is_ready: true,
                },
            )
        });
        for name in select_peers(own, others.collect()).into_keys() {
            *probers.entry(name).or_default() += 1;
        }
    }
    assert_eq!(probers.into_values().collect::<Vec<_>>(), [MAX_PEERS; 100]);
}

#[test]
fn only_a_healthy_node_without_peers_is_idle() {
    let mut prober = Prober::default();
    assert!(!prober.is_idle());
    for (answered, is_idle) in [
        ([OWN].into(), true),
        (BTreeSet::new(), false),
        ([OWN].into(), true),
    ] {
        prober.handle_round(OWN, &answered);
        assert_eq!(prober.is_idle(), is_idle);
    }
    prober.set_peers(
        &[(
            "b".to_owned(),
            Peer {
                address: PEER,
                is_ready: true,
            },
        )]
        .into(),
    );
    assert!(!prober.is_idle());
}
