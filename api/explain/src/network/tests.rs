//! Tests of pairs, findings and the quorum.

use overlay::status::{HostReport, HostStatus, NoDirectPath, PathKind, PeerReport, ServerReport};

use super::*;

/// Returns hosts with direct paths. Those whose name begins with `s` are servers, and all are connected to `s1`.
fn mesh(names: &[&str]) -> NetworkStatus {
    let endpoint = "192.0.2.1:51843".parse().unwrap();
    let peer = |name: &&str| PeerReport {
        name: (*name).to_owned(),
        path: PathKind::Direct { endpoint },
        reason: None,
        mtu: 1420,
        rtt_us: Some(1500),
    };
    let host = |name: &&str| HostStatus {
        name: (*name).to_owned(),
        server: name.starts_with('s').then(|| (*name).to_owned()),
        endpoints: vec![endpoint],
        report: Some(HostReport {
            peers: names
                .iter()
                .filter(|other| *other != name)
                .map(peer)
                .collect(),
            servers: vec![connection("s1", false)],
            errors: Vec::new(),
        }),
        ..HostStatus::default()
    };
    NetworkStatus {
        hosts: names.iter().map(host).collect(),
        ..NetworkStatus::default()
    }
}

fn connection(server: &str, through_overlay: bool) -> ServerReport {
    ServerReport {
        name: server.to_owned(),
        address: Some("192.0.2.1:6443".to_owned()),
        through_overlay,
    }
}

fn host<'a>(status: &'a mut NetworkStatus, name: &str) -> &'a mut HostStatus {
    status
        .hosts
        .iter_mut()
        .find(|host| host.name == name)
        .unwrap()
}

fn report<'a>(status: &'a mut NetworkStatus, name: &str) -> &'a mut HostReport {
    host(status, name).report.as_mut().unwrap()
}

fn set<'a>(
    status: &'a mut NetworkStatus,
    from: &str,
    to: &str,
    path: PathKind,
) -> &'a mut PeerReport {
    let peer = report(status, from)
        .peers
        .iter_mut()
        .find(|peer| peer.name == to)
        .unwrap();
    (peer.path, peer.reason) = (path, Some(NoDirectPath::NoAnswer));
    peer
}

fn relayed(server: &str) -> PathKind {
    PathKind::Relayed {
        server: server.to_owned(),
    }
}

fn evaluate(status: &NetworkStatus, down: &str) -> Network {
    Network::of(status, &["s1", "s2", "s3"].map(str::to_owned), &|name| {
        name == down
    })
}

fn findings(status: &NetworkStatus, down: &str) -> Vec<String> {
    let line = |it: &Finding| format!("{:?} {} {}", it.verdict, it.reason, it.object.name);
    evaluate(status, down).findings.iter().map(line).collect()
}

#[test]
fn pair_has_the_worse_of_its_directions() {
    let mut status = mesh(&["a", "b"]);
    let peer = set(&mut status, "b", "a", relayed("s1"));
    (peer.mtu, peer.rtt_us, peer.reason) =
        (1280, Some(40_000), Some(NoDirectPath::PeerSymmetricNat));
    assert_eq!(
        evaluate(&status, "").pairs[0].line(),
        "a and b: relayed by s1 (the only relay), MTU 1280, round trip 40.0ms, because a is behind a symmetric NAT"
    );
    assert_eq!(findings(&status, ""), ["Notice Relayed a"]);
    for name in ["a", "b"] {
        report(&mut status, name)
            .servers
            .push(connection("s2", false));
    }
    assert!(!evaluate(&status, "").pairs[0].is_only_relay);
    set(&mut status, "b", "a", relayed("s1")).reason = Some(NoDirectPath::Probing);
    assert_eq!(findings(&status, ""), ["Starting Probing a"]);
}

#[test]
fn missing_or_stale_report_is_unknown() {
    let mut status = mesh(&["a", "b", "c"]);
    assert!(findings(&status, "").is_empty());
    report(&mut status, "a").peers.pop();
    assert_eq!(findings(&status, ""), ["Unknown PathUnknown a"]);
    host(&mut status, "c").report_age_ms = 15_001;
    assert_eq!(findings(&status, ""), ["Unknown NoNetworkReport c"]);
    let states: Vec<_> = evaluate(&status, "")
        .pairs
        .iter()
        .map(|pair| pair.state)
        .collect();
    assert_eq!(
        states,
        [PathState::Unknown, PathState::Unknown, PathState::Direct]
    );
}

#[test]
fn lost_node_is_one_finding_and_none_if_it_is_not_ready() {
    let mut status = mesh(&["a", "b", "c", "d"]);
    for other in ["a", "b", "d"] {
        set(&mut status, other, "c", PathKind::Unreachable);
    }
    assert_eq!(findings(&status, ""), ["Broken NoPath c"]);
    host(&mut status, "c").report = None;
    assert_eq!(findings(&status, ""), ["Broken NoPath c"]);
    assert!(findings(&status, "c").is_empty());
}

#[test]
fn idle_pairs_are_no_fault_in_a_large_cluster() {
    for (size, is_large) in [(64, false), (65, true)] {
        let names: Vec<String> = (0..size).map(|number| format!("n{number:02}")).collect();
        let mut status = mesh(&names.iter().map(String::as_str).collect::<Vec<_>>());
        names
            .iter()
            .for_each(|name| report(&mut status, name).peers.truncate(1));
        assert_eq!(findings(&status, "").is_empty(), is_large);
        host(&mut status, "n07").report = None;
        assert!(findings(&status, "").contains(&"Unknown NoNetworkReport n07".to_owned()));
    }
}

#[test]
fn texts_of_nodes_are_bounded_and_escaped() {
    let mut status = mesh(&["a", "b"]);
    let hostile = "\x1b[2J\u{202e}".repeat(1000);
    let unknown = PeerReport {
        name: hostile.clone(),
        ..set(&mut status, "a", "b", relayed(&hostile)).clone()
    };
    report(&mut status, "a").peers.push(unknown);
    report(&mut status, "a").errors = vec![hostile; 100];
    assert_eq!(
        findings(&status, ""),
        ["Broken NetworkError a", "Notice Relayed a"]
    );
    let network = evaluate(&status, "");
    let text = serde_json::json!([network.findings, network.pairs]).to_string();
    assert!(
        text.len() < 6000 && !text.contains("\\u001b") && !text.contains('\u{202e}'),
        "{text}"
    );
}

/// Returns three servers, of which `s2` and `s3` are behind NAT.
fn behind_nat() -> NetworkStatus {
    let mut status = mesh(&["s1", "s2", "s3"]);
    for (from, to) in [("s2", "s3"), ("s3", "s2")] {
        set(&mut status, from, to, relayed("s1"));
        report(&mut status, from)
            .servers
            .extend([connection(from, false), connection(to, true)]);
    }
    status
}

fn depends_on(servers: &[&str]) -> Quorum {
    Quorum::DependsOn(servers.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn quorum_depends_on_the_only_relay_between_the_other_voters() {
    assert_eq!(
        evaluate(&mesh(&["s1", "s2", "s3"]), "").quorum,
        Quorum::Tolerant
    );
    let mut status = behind_nat();
    assert_eq!(evaluate(&status, "").quorum, depends_on(&["s1"]));
    assert_eq!(
        findings(&status, ""),
        ["Notice QuorumDependsOnRelay s1", "Notice Relayed s2"]
    );
    // With `--disable-agent`, the relay has no node.
    status.hosts.remove(0);
    assert_eq!(evaluate(&status, "").quorum, depends_on(&["s1"]));
    assert_eq!(findings(&status, "")[0], "Notice QuorumDependsOnRelay s2");
}

#[test]
fn relayed_servers_with_another_way_do_not_depend_on_their_relay() {
    let mut status = behind_nat();
    report(&mut status, "s2")
        .servers
        .push(connection("s3", false));
    assert_eq!(evaluate(&status, "").quorum, Quorum::Tolerant);
    let mut status = behind_nat();
    for name in ["s2", "s3"] {
        report(&mut status, name)
            .servers
            .push(connection("learner", false));
    }
    assert_eq!(evaluate(&status, "").quorum, Quorum::Tolerant);
}

#[test]
fn stopped_server_with_working_paths_does_not_make_the_quorum_tolerant() {
    assert_eq!(
        evaluate(&mesh(&["s1", "s2", "s3"]), "s3").quorum,
        Quorum::Unknown
    );
}

#[test]
fn hosts_depend_on_their_only_relay() {
    let remaining = ["s2", "s3"].map(str::to_owned);
    assert_eq!(depending_on(&behind_nat(), "s1", &remaining), remaining);
    assert!(depending_on(&behind_nat(), "s1", &remaining[..1]).is_empty());
    let mut status = mesh(&["a", "s1", "s2", "s3"]);
    set(&mut status, "a", "s2", relayed("s1"));
    assert!(depending_on(&status, "s1", &remaining).is_empty());
    set(&mut status, "a", "s3", relayed("s1"));
    assert_eq!(depending_on(&status, "s1", &remaining), ["a"]);
    report(&mut status, "a")
        .servers
        .push(connection("s2", false));
    assert!(depending_on(&status, "s1", &remaining).is_empty());
}

#[test]
fn quorum_is_not_called_tolerant_without_reports() {
    assert_eq!(evaluate(&mesh(&["a", "b"]), "").quorum, Quorum::Unknown);
    let mut status = mesh(&["s1", "s2", "s3"]);
    host(&mut status, "s3").report = None;
    assert_eq!(evaluate(&status, "").quorum, Quorum::Unknown);
    for other in ["s1", "s2"] {
        set(&mut status, other, "s3", PathKind::Unreachable);
    }
    assert_eq!(evaluate(&status, "s3").quorum, depends_on(&["s1", "s2"]));
    assert!(findings(&status, "s3").is_empty());
}
