//! Sends packets between pods, nodes and Services, beside the rules of other firewalls. There are no containers: a pod
//! is a network namespace. Everything is in namespaces of this program, without a connection to other networks.

mod fence;
mod neighbours;
mod nodes;
mod policies;

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use hostnet::netns;
use hostnet::ruleset_monitor::RulesetMonitor;
use nodes::{DNS, TestNodes, exchange, fetch};
use preconditions::harness::{self, Failed, Threads};
use preconditions::timeouts::default_timeout;
use preconditions::{BR_NETFILTER, IP, NF_TABLES, Need, ROOT};

/// Setting that sends the frames of bridges through the chains for IP packets. It is missing without the module
/// `br_netfilter`.
const BRIDGE_SETTING: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// Name and function of a test.
type Test = (&'static str, fn() -> Result<(), Failed>);

/// Another firewall, loaded from a file.
#[derive(Clone, Copy)]
struct Firewall {
    /// Program and arguments that read the rules from standard input.
    program: &'static [&'static str],
    rules: &'static str,
}

const DOCKER: &str = include_str!("packets/docker.rules");
const UFW: &str = include_str!("packets/ufw.rules");
const FIREWALLD: &str = include_str!("packets/firewalld.nft");
const IPTABLES: &[&str] = &["iptables-nft-restore"];
const IPTABLES_LEGACY: &[&str] = &["iptables-legacy-restore"];
const NFT: &[&str] = &["nft", "-f", "-"];

pub fn main() -> ExitCode {
    let test = |name: &str, needs: &[Need], run: fn() -> Result<(), Failed>| {
        harness::Test::new(name, &[&[ROOT, NF_TABLES], needs].concat(), run)
    };
    let firewall = |name: &str, program: &'static [&'static str], rules, bridged_frames| {
        let mut needs = vec![ROOT, NF_TABLES];
        needs.push(if program == NFT {
            preconditions::NFT
        } else {
            preconditions::IPTABLES
        });
        needs.extend(Some(BR_NETFILTER).filter(|_| bridged_frames));
        harness::Test::new(name, &needs, move || {
            beside_firewall(Firewall { program, rules }, bridged_frames)
        })
    };
    let mut tests = vec![
        test("packets_pass_without_other_firewalls", &[], || {
            set_bridged_frames(false)?;
            check_all(&TestNodes::create()?)
        }),
        test("pod_cannot_send_from_other_addresses", &[], forged_sources),
        test(
            "pods_stay_connected_when_the_agent_is_restarted",
            &[IP],
            restarted_agent,
        ),
        test(
            "kernel_ends_the_lease_of_a_pod",
            &[preconditions::NFT],
            fence::lease_ends,
        ),
        test(
            "pod_cannot_reach_the_replication_port_of_another_node",
            &[],
            fence::replication_port,
        ),
        firewall("packets_pass_beside_docker", IPTABLES, DOCKER, false),
        firewall(
            "packets_pass_beside_docker_with_br_netfilter",
            IPTABLES,
            DOCKER,
            true,
        ),
        firewall(
            "packets_pass_beside_docker_with_ip_tables",
            IPTABLES_LEGACY,
            DOCKER,
            true,
        ),
        firewall("packets_pass_beside_ufw", IPTABLES, UFW, true),
        firewall("packets_pass_beside_firewalld", NFT, FIREWALLD, true),
    ];
    tests.extend(
        policies::TESTS
            .iter()
            .map(|(name, run)| test(name, &[preconditions::NFT], *run)),
    );
    tests.extend(
        neighbours::TESTS
            .iter()
            .map(|(name, run)| test(name, &[preconditions::NFT, IP], *run)),
    );
    // All tests use the network namespace of this program.
    e2e::harness::run(Threads::One, tests)
}

/// Sets whether the frames of this namespace's bridges pass the chains for IP packets.
fn set_bridged_frames(enabled: bool) -> Result<(), Failed> {
    if Path::new(BRIDGE_SETTING).exists() {
        std::fs::write(BRIDGE_SETTING, if enabled { "1" } else { "0" })?;
    }
    Ok(())
}

// === impl Firewall ===

impl Firewall {
    /// Loads the rules in a network namespace, and replaces earlier ones.
    fn load(self, namespace: Option<&Path>) -> Result<(), Failed> {
        netns::run_in(namespace, || {
            let mut child = Command::new(self.program[0])
                .args(&self.program[1..])
                .stdin(Stdio::piped())
                .spawn()?;
            std::io::Write::write_all(&mut child.stdin.take().unwrap(), self.rules.as_bytes())?;
            let status = child.wait()?;
            if status.success() {
                Ok(())
            } else {
                Err(std::io::Error::other("loading the rules failed"))
            }
        })??;
        Ok(())
    }

    fn unload(self, namespace: Option<&Path>) -> Result<(), Failed> {
        let empty = match self.program {
            NFT => "delete table inet firewalld\n",
            _ => {
                "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n"
            }
        };
        Firewall {
            rules: empty,
            ..self
        }
        .load(namespace)
    }
}

/// Tests that the firewall blocks pods, that exceptions open it, and that they are restored when it reloads.
fn beside_firewall(firewall: Firewall, bridged_frames: bool) -> Result<(), Failed> {
    set_bridged_frames(bridged_frames)?;
    let nodes = TestNodes::create()?;
    let spaces = [None, Some(nodes.netns(0)), Some(nodes.netns(1))];
    let result = (|| {
        for space in spaces {
            firewall.load(space)?;
        }
        let [one, neighbour, _] = nodes.pods();
        let blocked = fetch(&one.netns, neighbour.ip, 8080, Duration::from_millis(500));
        if blocked.is_ok() {
            return Err("the rules of the other firewall have no effect".into());
        }
        nodes.open_firewalls(&[]);
        nodes.check_probes()?;
        check_all(&nodes)?;
        if firewall.program == IPTABLES {
            // It refuses to work with a table that has rules which it does not understand.
            let list = || Command::new("iptables-nft").args(["-S", "INPUT"]).output();
            let list = netns::run_in(Some(nodes.netns(0)), list)??;
            let text = String::from_utf8_lossy(&list.stdout).into_owned();
            if !text.contains("-s 10.244.0.0/16 -d 10.96.0.10/32 -p udp") {
                return Err(format!("iptables cannot list the exceptions: {text}").into());
            }
        }
        let mut monitor = nodes
            .runtime()
            .block_on(async { RulesetMonitor::open(Some(nodes.netns(0))) })?;
        for space in spaces {
            firewall.unload(space)?;
            firewall.load(space)?;
        }
        if firewall.program != IPTABLES_LEGACY {
            let changed =
                async { tokio::time::timeout(default_timeout(), monitor.changed()).await };
            nodes
                .runtime()
                .block_on(changed)
                .map_err(|_| "the reload was not reported")??;
        }
        nodes.restore();
        check_all(&nodes)?;
        nodes.close_firewalls()?;
        match fetch(&one.netns, neighbour.ip, 8080, Duration::from_millis(500)) {
            Ok(_) => Err("exceptions are left in the other firewall".into()),
            Err(_) => Ok(()),
        }
    })();
    firewall.unload(None)?;
    result
}

/// Tests all ways between pods, Services and hosts.
fn check_all(nodes: &TestNodes) -> Result<(), Failed> {
    let [one, neighbour, remote] = nodes.pods();
    let [first, second] = [0, 1].map(|node| nodes.address(node));
    let from_pod = [
        (
            "a pod on the same node",
            one,
            neighbour.ip,
            8080,
            &neighbour.name,
        ),
        ("a pod on another node", one, remote.ip, 8080, &remote.name),
        (
            "a pod on another node, the other way",
            remote,
            one.ip,
            8080,
            &one.name,
        ),
        (
            "a Service with a pod on the same node",
            one,
            neighbour.service,
            80,
            &neighbour.name,
        ),
        (
            "a Service with a pod on another node",
            one,
            remote.service,
            80,
            &remote.name,
        ),
        ("itself through a Service", one, one.service, 80, &one.name),
    ];
    for (what, client, address, port, expected) in from_pod {
        expect(what, &client.netns, address, port, expected)?;
    }
    let host = nodes.host_netns();
    for (what, client, address, port, expected) in [
        ("node to its pod", nodes.netns(0), one.ip, 8080, &one.name),
        (
            "node to a pod of another node",
            nodes.netns(0),
            remote.ip,
            8080,
            &remote.name,
        ),
        (
            "node to a Service",
            nodes.netns(0),
            neighbour.service,
            80,
            &neighbour.name,
        ),
        (
            "host to a node port, with a pod on that node",
            host,
            first,
            one.node_port,
            &one.name,
        ),
        (
            "host to a node port, with a pod on another node",
            host,
            second,
            one.node_port,
            &one.name,
        ),
    ] {
        expect(what, client, address, port, expected)?;
    }
    let (api_server, port) = nodes.api_server();
    expect(
        "pod to the API server",
        &one.netns,
        api_server,
        port,
        "host",
    )?;
    expect("pod to the DNS server over TCP", &one.netns, DNS, 53, "dns")?;
    Ok(())
}

fn expect(
    what: &str,
    client: &Path,
    address: Ipv4Addr,
    port: u16,
    expected: &str,
) -> Result<(), Failed> {
    match fetch(client, address, port, default_timeout()) {
        Ok(response) if response == expected => Ok(()),
        Ok(response) => Err(format!("{what}: {response} responded instead of {expected}").into()),
        Err(error) => Err(format!("{what}: {error}").into()),
    }
}

fn forged_sources() -> Result<(), Failed> {
    let nodes = TestNodes::create()?;
    let [one, neighbour, remote] = nodes.pods();
    for forged in [remote.ip, Ipv4Addr::new(192, 0, 2, 7)] {
        nodes.add_address(one, forged)?;
        let mut arrived = exchange(one, forged, neighbour, Duration::from_millis(500))?;
        assert!(!arrived, "a packet from {forged} arrived");
        arrived = exchange(one, one.ip, neighbour, default_timeout())?;
        assert!(arrived, "no packet arrives");
    }
    Ok(())
}

fn restarted_agent() -> Result<(), Failed> {
    let mut nodes = TestNodes::create()?;
    nodes.restart_agent()?;
    check_all(&nodes)
}
