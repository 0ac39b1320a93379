//! Tests of the decisions of `node add` and `node remove`.

use admin_types::MemberInfo;
use kubectl::error::Result;
use serde_json::{Value, from_value, json};

use super::add_plan::{self, Request};
use super::cluster::Cluster;
use super::host::HostFacts;
use super::remove_plan;

const FRESH: &str = "system=Linux\nsystemd=yes\nhostname=New\nmachine-id=m\nfree-server=9999999\nfree-agent=9999999\n";

fn ca(key: &str, content: &str) -> String {
    format!("{key}-----BEGIN CERTIFICATE-----\n{key}{content}\n{key}-----END CERTIFICATE-----\n")
}

fn facts(more: &str) -> HostFacts {
    HostFacts::parse(&format!("{FRESH}{more}"))
}

fn agent(name: &str, content: &str) -> String {
    format!("agent-node={name}\n{}", ca("agent-node-ca=", content))
}

fn server(name: &str, member: u64) -> String {
    let file =
        json!({"name": name, "member": member, "address": "10.0.0.1:6443", "joined": member > 1});
    format!("server={file}\n{}", ca("server-ca=", "AAAA"))
}

/// Returns a cluster with the ready nodes a and w, and the servers a, b, …: `+` is a voter, `-` a voter that is down,
/// and `l` a learner that is down.
fn cluster(servers: &str) -> Cluster {
    let node = |name: &str| {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "nodeInfo": {"machineID": "m"}});
        from_value(
            json!({"metadata": {"name": name, "labels": {"host": name, "zone": "z"}}, "status": status}),
        )
    };
    let member = |((state, id), name): ((char, u64), char)| MemberInfo {
        id,
        name: name.to_string(),
        address: format!("10.0.0.{id}:6443"),
        role: if state == 'l' { "learner" } else { "voter" }.to_owned(),
        leader: id == 1,
        applied_index: (state == '+').then_some(1),
        available_bytes: None,
    };
    Cluster {
        url: "https://api.example.com:6443/".to_owned(),
        ca: ca("", "AAAA"),
        nodes: vec![node("a").unwrap(), node("w").unwrap()],
        members: servers.chars().zip(1..).zip('a'..).map(member).collect(),
        ..Cluster::default()
    }
}

#[track_caller]
fn check<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let text = result.map_or_else(|error| error.to_string(), |value| format!("ok {value:?}"));
    assert!(text.contains(expected), "{text}");
}

#[test]
fn fresh_host_is_checked_before_it_is_installed() {
    let cluster = cluster("+-l");
    let plan = |is_server, name, more: &str| {
        add_plan::plan(Request { is_server, name }, &facts(more), Some(&cluster))
    };
    check(plan(false, None, ""), r#"role: Agent, node: "new""#);
    check(
        add_plan::plan(Request::default(), &facts(""), None),
        "role: Server",
    );
    check(plan(false, None, "system=Darwin"), "need Linux");
    check(plan(false, None, "systemd="), "does not run systemd");
    check(plan(false, None, "free-agent=2048"), "has 2 MiB free");
    check(
        plan(false, None, "free-agent="),
        "cannot read the free space",
    );
    check(plan(false, None, "hostname=my_host"), "not a valid name");
    check(
        plan(false, None, "hostname=w"),
        "already has a node or server named w",
    );
    check(
        plan(true, Some("b"), ""),
        "already has a node or server named b",
    );
    check(plan(true, Some("c"), ""), "is_installed: false");
    check(
        plan(true, None, "listening=192B"),
        "port 6443 of the host is in use",
    );
    check(
        plan(true, None, "listening=192B\nconfig=port: 7443"),
        "port: 7443",
    );
    check(
        plan(false, None, "listening-udp=CA83"),
        "UDP port 51843 of the host is in use",
    );
    check(
        plan(false, None, "listening-udp=CA83\nconfig=wireguard-port: 7"),
        "is_installed: false",
    );
    check(plan(false, None, "config=node-name: x"), r#"node: "x""#);
    check(
        plan(false, Some("y"), "config=node-name: x"),
        "sets the name x instead of y",
    );
    check(plan(false, None, "config=data-dir: /srv"), "sets data-dir");
    check(plan(false, None, "join-flags=yes"), "sets ORLOP_JOIN");
    check(plan(false, None, "server-node=node-1"), "local cluster");
}

#[test]
fn installed_host_continues_only_as_what_it_is() {
    let cluster = cluster("++");
    let plan = |is_server, name, more: &str| {
        add_plan::plan(Request { is_server, name }, &facts(more), Some(&cluster))
    };
    let first = |more: &str| add_plan::plan(Request::default(), &facts(more), None);
    check(plan(false, None, &agent("w", "AAAA")), "is_installed: true");
    check(plan(false, None, &agent("w", "BBBB")), "of another cluster");
    check(plan(true, None, &agent("w", "AAAA")), "to make it a server");
    check(plan(false, Some("x"), &agent("w", "AAAA")), "to rename it");
    check(
        plan(false, None, &(agent("w", "AAAA") + "machine-id=other")),
        "another machine has that name",
    );
    check(plan(false, None, &server("a", 1)), "role: Server");
    check(
        plan(true, None, &server("c", 3)),
        "was removed from the cluster",
    );
    check(first(&server("a", 1)), "is_installed: true");
    check(first(&server("b", 2)), "is_installed: true");
    check(first(&agent("w", "AAAA")), "of another cluster");
}

#[test]
fn node_is_promoted_under_its_name() {
    let mut cluster = cluster("+");
    cluster.network.pod_cidrs = vec!["10.244.0.0/16".parse().unwrap()];
    let plan = |cluster: &Cluster, more: &str| {
        add_plan::plan(
            Request {
                is_server: true,
                name: None,
            },
            &facts(more),
            Some(cluster),
        )
    };
    let promoted = r#"role: Server, node: "w", port: 6443, is_installed: false"#;
    let running = agent("w", "AAAA") + "listening-udp=CA83\nnetwork=10.244.1.2 veth0\n";

    check(plan(&cluster, &running), "cannot be renamed");
    check(plan(&cluster, &(running + "agent-movable=yes")), promoted);

    // The command was interrupted before the server joined.
    check(plan(&cluster, "hostname=w"), "already has a node");
    cluster.nodes[1].metadata.annotations =
        from_value(json!({"orlop.dev/promote-to-server": ""})).unwrap();
    check(plan(&cluster, "hostname=w"), promoted);
    check(
        plan(&cluster, "hostname=w\nmachine-id=other"),
        "already has a node",
    );
}

#[test]
fn restored_cluster_and_its_original_do_not_share_hosts() {
    let plan = |mode: Option<&str>, more: &str| {
        let restored = mode.map(|mode| from_value(json!({"id": "1", "mode": mode})).unwrap());
        add_plan::plan(
            Request::default(),
            &facts(more),
            Some(&Cluster {
                restored,
                ..cluster("+")
            }),
        )
    };
    let of_copy = server("a", 1).replacen('{', r#"{"networks":{"restored":{"id":"1"}},"#, 1);
    let of_original = agent("w", "AAAA") + "agent-node-certificate=without the ID of a restore";

    check(plan(Some("Test"), &of_copy), "is_installed: true");
    check(plan(None, &of_copy), "has the same CA");
    check(plan(Some("TakeOver"), &server("a", 1)), "has the same CA");
    check(plan(Some("Test"), &of_original), "has the same CA");
    check(plan(Some("Separate"), &of_original), "orlop node take-over");
    check(plan(Some("TakeOver"), &of_original), "is_installed: true");
}

#[test]
fn host_tries_every_known_address_of_the_servers_except_loopback() {
    let mut cluster = cluster("+");
    let endpoints = ["10.0.0.1:51843", "[2001:db8::1]:51843"];
    let hosts = json!([{"server": "a", "endpoints": endpoints}, {"endpoints": ["10.0.0.9:1"]}]);
    cluster.network = from_value(json!({"hosts": hosts})).unwrap();
    assert_eq!(
        add_plan::addresses_to_try(&cluster),
        [
            "api.example.com:6443",
            "10.0.0.1:6443",
            "[2001:db8::1]:6443"
        ]
    );
    cluster.url = "https://[::1]:6443".to_owned();
    assert_eq!(
        add_plan::addresses_to_try(&cluster),
        ["10.0.0.1:6443", "[2001:db8::1]:6443"]
    );
}

#[test]
fn only_the_host_of_the_node_is_cleaned() {
    let identify = |more: &str| remove_plan::identify(&cluster("+"), "w", &facts(more));
    check(identify(&agent("w", "AAAA")), "ok Some");
    check(identify(""), "ok None");
    check(identify(&server("a", 1)), "it is node a");
    check(identify(&agent("w", "BBBB")), "another cluster");
    check(
        identify(&(agent("w", "AAAA") + "machine-id=other")),
        "machine ID",
    );
}

#[test]
fn server_is_removed_only_if_the_others_have_a_quorum() {
    let lost = "would lose its quorum";
    for (servers, expected) in [
        ("+", "only server"),
        ("+l", "only server"),
        ("++", "ok"),
        ("++-", lost),
        ("-++", "ok"),
        ("+++-", "ok"),
        ("+++--", lost),
    ] {
        let cluster = cluster(servers);
        check(
            remove_plan::check_quorum(&cluster, &cluster.members[0]),
            expected,
        );
    }
}

#[test]
fn host_does_not_select_the_server_that_is_removed() {
    let cluster = cluster("+++");
    let removed = |name, more: &str| {
        let installation = facts(more).installation().unwrap().unwrap();
        remove_plan::server_to_remove(&cluster, name, &installation)
            .map(|server| server.map(|it| it.id))
    };
    check(removed("a", &server("a", 1)), "ok Some(1)");
    check(removed("w", &agent("w", "AAAA")), "ok None");
    check(removed("w", &server("w", 9)), "ok None");
    check(
        removed("w", &server("w", 3)),
        "runs server c (id 3), but the cluster has no server",
    );
    check(removed("a", &server("a", 2)), "orlop node exclude a");
    check(removed("a", &agent("a", "AAAA")), "runs no server");
}

#[test]
fn only_the_last_host_deletes_the_cluster() {
    for (servers, nodes, has_flag, expected) in [
        ("+", 1, false, "add --delete-cluster"),
        ("+", 1, true, "ok ()"),
        ("+", 2, true, "only for the last host"),
        ("+l", 1, true, "only for the last host"),
        ("++", 1, false, "ok ()"),
    ] {
        let mut cluster = cluster(servers);
        cluster.nodes.truncate(nodes);
        check(
            remove_plan::check_last_host(&cluster, "a", cluster.members.first(), has_flag),
            expected,
        );
    }
}

#[test]
fn running_host_is_not_dead() {
    let mut cluster = cluster("++-");
    cluster.network = from_value(json!({"hosts": [{"name": "unregistered"}]})).unwrap();
    let dead =
        |name| remove_plan::check_dead(&cluster, name, remove_plan::server_of(&cluster, name));
    check(dead("w"), "still counts as running");
    check(dead("b"), "still counts as running");
    check(dead("c"), "ok ()");
    check(dead("unregistered"), "ok ()");
    check(dead("x"), "there is no node");
}

#[test]
fn server_of_the_kubeconfig_is_not_removed() {
    let cluster = cluster("++");
    let private = [10, 0, 0, 1].into();
    let public = [203, 0, 113, 1].into();
    let other = [10, 0, 0, 2].into();
    let access =
        |api: &[_]| remove_plan::check_access(&cluster, &cluster.members[0], api, &[public]);
    check(access(&[private]), "b at 10.0.0.2:6443");
    check(access(&[public]), "through a");
    check(access(&[public, other]), "ok ()");
}

#[test]
fn servers_with_one_address_are_told_apart_by_their_ports() {
    let mut cluster = cluster("++");
    cluster.members[1].address = "10.0.0.1:7443".to_owned();
    for (port, expected) in [(6443, "through a"), (7443, "ok ()"), (443, "through a")] {
        cluster.url = format!("https://10.0.0.1:{port}");
        check(
            remove_plan::check_access(&cluster, &cluster.members[0], &[[10, 0, 0, 1].into()], &[]),
            expected,
        );
    }
}

#[test]
fn claims_that_no_other_node_can_use_are_stranded() {
    let volume = |claim: Value, key: &str, value: &str| {
        let terms =
            json!([{"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}]);
        let spec =
            json!({"claimRef": claim, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    };
    let claim = |name: &str| json!({"namespace": "n", "name": name});
    let volumes = [
        volume(claim("here"), "host", "w"),
        volume(claim("there"), "host", "a"),
        volume(claim("zonal"), "zone", "z"),
        volume(Value::Null, "host", "w"),
    ];
    assert_eq!(
        remove_plan::stranded_claims(&cluster("+"), "w", &volumes),
        ["n/here"]
    );
}

#[test]
fn replica_of_a_lost_primary_is_the_only_copy() {
    let record = json!({"epoch": 1, "primary": "gone", "replica": "w"}).to_string();
    let metadata = json!({"annotations": {api_typed::replication::RECORD: record}});
    let spec = json!({"claimRef": {"namespace": "n", "name": "db"}});
    let volumes = [from_value(json!({"metadata": metadata, "spec": spec})).unwrap()];
    assert_eq!(
        remove_plan::stranded_claims(&cluster("+"), "w", &volumes),
        ["n/db"]
    );
    assert!(remove_plan::stranded_claims(&cluster("+"), "a", &volumes).is_empty());
}

#[test]
fn plan_of_a_removal_has_its_steps_and_abandoned_claims() {
    let cluster = cluster("+++");
    let pods = [json!({"metadata": {"namespace": "shop", "name": "web-1"}})];
    let removal = remove_plan::Removal {
        name: "a",
        evicted: Some(&pods),
        images: &["cluster.local/shop/web".to_owned()],
        server: Some(&cluster.members[0]),
        is_installed: true,
        is_dead: false,
        abandoned: &["shop/db".to_owned()],
        lost_images: &[],
    };
    let expected = [
        "copy image cluster.local/shop/web to other nodes",
        "cordon Node/a",
        "evict Pod/web-1 in namespace shop",
        "remove server a",
        "uninstall orlop from the host",
        "delete Node/a",
        "interruption: PersistentVolumeClaim/db in namespace shop: pods that use it cannot start any more",
        "data loss: PersistentVolumeClaim/db in namespace shop: only node a has its volume, whose files stay on \
         the host",
        "warning: a cluster of two servers stops if either fails; add a third one",
    ];
    assert_eq!(removal.plan(&cluster).lines(), expected);

    let image = |(name, holders): (&str, Value)| -> registry_core::Image {
        let status = json!({"blobs": {format!("sha256:{}", "0".repeat(64)): {"holders": holders}}});
        let metadata = json!({"namespace": "shop", "name": name});
        from_value(json!({"metadata": metadata, "spec": {"repository": name}, "status": status}))
            .unwrap()
    };
    let images = [("api", json!(["a", "w"])), ("web", json!(["gone", "w"]))].map(image);
    let lost_images = remove_plan::lost_images(&cluster, "w", &images);
    let dead = remove_plan::Removal {
        name: "w",
        evicted: None,
        images: &[],
        server: None,
        is_installed: false,
        is_dead: true,
        abandoned: &[],
        lost_images: &lost_images,
    };
    let expected = [
        "delete Node/w",
        "data loss: Image/cluster.local/shop/web: only node w has some of its content",
        "warning: the host was not cleaned; if it returns, run `orlop node remove w --ssh DESTINATION`",
    ];
    assert_eq!(dead.plan(&cluster).lines(), expected);
}

#[test]
fn output_of_a_removal_requires_a_dry_run() {
    let is_valid = |line: &str| {
        let command = <super::remove::NodeRemoveArgs as clap::Args>::augment_args(
            clap::Command::new("remove"),
        );
        command.try_get_matches_from(line.split(' ')).is_ok()
    };
    assert!(is_valid("remove w --dry-run") && is_valid("remove w --dry-run --output json"));
    assert!(!is_valid("remove w -o json"));
}
