//! A host in the network of the nodes that does not belong to the cluster, and routes packets through a node.

use std::net::Ipv4Addr;
use std::time::Duration;

use hostnet::netns;
use nix::sched::CloneFlags;
use preconditions::harness::Failed;
use preconditions::timeouts::default_timeout;

use super::nodes::{ADDITIONAL_IP, DNS, TestNodes, check_saved_ruleset, fetch, serve, shell};
use super::{Test, check_all};

pub const TESTS: &[Test] = &[
    (
        "neighbour_gets_nothing_that_a_firewall_has_closed",
        behind_firewall,
    ),
    (
        "neighbour_gets_nothing_through_the_forwarding_of_orlop",
        without_forwarding,
    ),
];

/// Address of a server in another network of the first node.
const PRIVATE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// Address in the cluster's pod CIDR, but in that of no node.
const FORGED: &str = "10.244.200.5";

fn behind_firewall() -> Result<(), Failed> {
    check_neighbour(|nodes| {
        shell(
            nodes.netns(0),
            "nft 'table inet host { chain c { type filter hook forward priority 0; policy drop; }; }'",
        )?;
        nodes.open_firewalls(&[]);
        Ok(())
    })
}

fn without_forwarding() -> Result<(), Failed> {
    check_neighbour(|nodes| {
        nodes.open_firewalls(&["eth0"]);
        Ok(())
    })
}

/// Checks that the neighbour reaches everything at first, and after `close` only published ports.
fn check_neighbour(close: fn(&TestNodes) -> Result<(), Failed>) -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [pod, ..] = nodes.pods();
    let node = nodes.address(0);
    let host = nodes.host_netns();
    let private = nodes.netns(0).with_file_name("private");
    netns::create(&[(CloneFlags::CLONE_NEWNET, &private)], || Ok(()))?;
    let link = format!(
        "ip link add eth1 up type veth peer name eth0 netns {}",
        private.display()
    );
    shell(
        nodes.netns(0),
        &format!("{link}; ip address add 192.0.2.1/24 dev eth1"),
    )?;
    let connect = "ip link set eth0 up; ip address add 192.0.2.2/24 dev eth0; ip route add default via 192.0.2.1";
    shell(&private, connect)?;
    serve(Some(&private), PRIVATE, 80, "private")?;
    netns::remove_pin(&private)?;

    let targets = [
        (pod.ip, 8080),
        (pod.service, 80),
        (ADDITIONAL_IP, 80),
        (DNS, 53),
        (PRIVATE, 80),
    ];
    let route = |source: &str| {
        let routes = targets.map(|(ip, _)| format!("ip route replace {ip} via {node} {source}"));
        shell(host, &routes.join(";"))
    };
    route("")?;
    for (ip, port) in targets {
        fetch(host, ip, port, default_timeout())?;
    }
    close(&nodes)?;
    shell(host, &format!("ip address replace {FORGED}/32 dev lo"))?;
    for source in [String::new(), format!("src {FORGED}")] {
        route(&source)?;
        for (ip, port) in targets {
            assert!(
                fetch(host, ip, port, Duration::from_millis(100)).is_err(),
                "{ip} {source}"
            );
        }
    }
    shell(host, &format!("ip address delete {FORGED}/32 dev lo"))?;
    check_saved_ruleset(nodes.netns(0))?;
    check_all(&nodes)
}
