//! Addresses, paths, keys and processes change while pods exchange packets.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::wait::eventually;
use overlay::status::PathKind;
use preconditions::timeouts::scaled;

use super::cluster::{self, Cluster, Plan, pairs};
use super::topologies::{HOMES, PUBLIC};
use super::traffic::{Pings, Pods, Repeater, longest_gap};

/// Time without a reply after which a host counts as cut off.
const SILENCE: Duration = Duration::from_secs(3);

pub fn twenty_addresses() -> Result<()> {
    let plan = Plan {
        relayed: &[["c", "d"]],
        ..Plan::new("a=public b=public c=home d=symmetric", &["b", "c", "d"])
    };
    let changes = [
        ("b", "b"),
        ("c-router", "c"),
        ("c", "c"),
        ("d-router", "d"),
        ("d", "d"),
    ]
    .repeat(4);
    plan.measure(|cluster| {
        renumber(cluster, &cluster.pods()?, &changes)?;
        cluster.wait_for_paths()
    })
}

/// Changes the addresses of machines, one after the other. Each is given with the node that it affects.
pub fn renumber(cluster: &Cluster, pods: &Pods, changes: &[(&str, &str)]) -> Result<()> {
    for (machine, node) in changes {
        let mut affected = pairs(&cluster.plan.nodes());
        affected.retain(|(_, to)| to == node);
        let flows = pods.flows(&affected)?;
        cluster.lab.command(&["renumber", machine])?;
        let gap =
            longest_gap(&flows).with_context(|| format!("after {machine} got another address"))?;
        cluster.record(&format!("gap after {machine} got another address"), gap, 5);
    }
    Ok(())
}

pub fn lost_direct_path() -> Result<()> {
    PUBLIC.measure(|cluster| {
        let pods = cluster.pods()?;
        let flows = pods.flows(&[("b", "c"), ("c", "b")])?;
        let [b, c] = ["b", "c"].map(|host| {
            cluster
                .lab
                .location(host)?
                .public
                .context("no IPv4 address")
        });
        let hosts = format!("{{ {}, {} }}", b?, c?);
        let chain =
            format!("type filter hook forward priority 0; ip saddr {hosts} ip daddr {hosts} drop;");
        cluster.lab.run(
            "internet",
            &format!("echo 'table ip cut {{ chain cut {{ {chain} }}; }}' | nft -f -"),
        )?;
        cluster.record(
            "gap after the direct path was lost",
            longest_gap(&flows)?,
            3,
        );
        relay(cluster, "b", "c")?;
        cluster.lab.run("internet", "nft delete table ip cut")?;
        cluster.wait_for_paths()?;
        cluster.record(
            "gap at the return to the direct path",
            longest_gap(&flows)?,
            1,
        );
        Ok(())
    })
}

pub fn lost_relay() -> Result<()> {
    let plan = Plan::new("public d=symmetric e=symmetric", &["d", "e"]);
    Plan {
        servers: &["b", "c"],
        relayed: &[["d", "e"]],
        ..plan
    }
    .measure(|cluster| {
        let pods = cluster.pods()?;
        let flows = pods.flows(&[("d", "e"), ("e", "d")])?;
        cluster
            .lab
            .command(&["link", &relay(cluster, "d", "e")?, "down"])?;
        cluster.record("gap after the relay was lost", longest_gap(&flows)?, 3);
        Ok(())
    })
}

/// Waits until a path is relayed, and returns the server.
fn relay(cluster: &Cluster, from: &str, to: &str) -> Result<String> {
    eventually("the path is relayed", || {
        match cluster::path(&cluster.status()?, from, to)? {
            PathKind::Relayed { server } => Ok(server),
            other => bail!("it is {other:?}"),
        }
    })
}

/// Cuts the power of all servers, and then disconnects the only one with a public address.
pub fn reboot_servers(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let servers = cluster.plan.nodes();
    let write = |host: &str, value: &str| {
        let seconds = scaled(Duration::from_secs(2)).as_secs();
        let script = format!(
            "orlop annotate --overwrite --request-timeout {seconds}s namespace default {host}={value}"
        );
        eventually(&format!("a write at {host} with the value {value}"), || {
            lab.run(host, &script).map(drop)
        })
    };
    // A reboot connects the host again. So no host meets one that still has its state in memory.
    servers
        .iter()
        .try_for_each(|host| lab.command(&["link", host, "down"]).map(drop))?;
    servers
        .iter()
        .try_for_each(|host| lab.command(&["reboot", host]).map(drop))?;
    let booted = Instant::now();
    servers
        .iter()
        .try_for_each(|host| write(host, "rebooted"))?;
    cluster.record(
        "from the reboot until all servers accept writes",
        booted.elapsed(),
        15,
    );

    cluster.wait_for_paths()?;
    lab.command(&["link", "a", "down"])?;
    let lost = Instant::now();
    cluster
        .plan
        .servers
        .iter()
        .try_for_each(|host| write(host, "without-a"))?;
    cluster.record(
        "from the loss of a until the others accept writes",
        lost.elapsed(),
        15,
    );
    if cluster.is_measured {
        // Longer than the addresses that server `a` has observed are valid.
        std::thread::sleep(Duration::from_secs(45));
        cluster
            .plan
            .servers
            .iter()
            .try_for_each(|host| write(host, "still-without-a"))?;
    }
    Ok(())
}

pub fn keys() -> Result<()> {
    HOMES.measure(|cluster| {
        let pods = cluster.pods()?;
        (0..5).try_for_each(|_| rotate_keys(cluster, &pods))?;
        delete_node(cluster, &pods, "d")
    })
}

pub fn rotate_keys(cluster: &Cluster, pods: &Pods) -> Result<()> {
    let flows = pods.flows(&[("b", "a"), ("b", "c"), ("c", "d")])?;
    let load = pods.load();
    let previous = cluster.status()?.key_generation;
    cluster.orlop("key rotate wireguard")?;
    eventually("no host accepts its previous key", || {
        let hosts = cluster.status()?.hosts;
        let rotated = hosts
            .iter()
            .filter(|host| host.key_generation > previous)
            .count();
        ensure!(
            rotated == pods.all.len(),
            "{rotated} hosts have only their next key"
        );
        Ok(())
    })?;
    cluster.record("longest gap during a key rotation", longest_gap(&flows)?, 1);
    load.into_iter().try_for_each(Repeater::finish)
}

pub fn delete_node(cluster: &Cluster, pods: &Pods, node: &str) -> Result<()> {
    // From the host, because its pod may be stopped.
    let netns = cluster.lab.netns(node)?;
    let others = pods.all.iter().filter(|pod| pod.node != node);
    let pings = others
        .map(|pod| Pings::start(&netns, pod.address))
        .collect::<Result<Vec<_>>>()?;
    let deleted = Instant::now();
    cluster.orlop(&format!("delete node {node}"))?;
    let last_reply = eventually("the host is cut off", || {
        let last = pings
            .iter()
            .map(Pings::last_reply)
            .max()
            .context("no other node")?;
        ensure!(last.elapsed() > SILENCE, "it still gets replies");
        Ok(last)
    })?;
    cluster.record(
        "from the deletion of a Node to its last packet",
        last_reply.duration_since(deleted),
        2,
    );
    ensure!(
        cluster.status()?.hosts.iter().all(|host| host.name != node),
        "{node} still has a key"
    );
    longest_gap(&pods.flows(&[("b", "c")])?).map(drop)
}

pub fn killed_processes() -> Result<()> {
    HOMES.measure(|cluster| {
        let lab = &cluster.lab;
        let pods = cluster.pods()?;
        let flows = pods.flows(&[("a", "b"), ("c", "b"), ("d", "b")])?;
        let tunnel = lab.wireguard_process("b")?;
        lab.run(
            "b",
            "kill -9 $(systemctl show --value -p MainPID orlop-agent)",
        )?;
        // The agent starts again within this time.
        std::thread::sleep(Duration::from_secs(10));
        cluster.record("gap after the agent was killed", longest_gap(&flows)?, 1);
        ensure!(
            lab.wireguard_process("b")? == tunnel,
            "the agent has replaced the WireGuard process"
        );

        lab.run(
            "b",
            &format!(
                "kill -9 {}",
                tunnel.file_name().unwrap_or_default().to_string_lossy()
            ),
        )?;
        cluster.record(
            "gap after the WireGuard process was killed",
            longest_gap(&flows)?,
            5,
        );
        cluster.wait_for_paths()
    })
}

/// Peers reject a handshake whose timestamp is before that of the previous one.
pub fn earlier_clock() -> Result<()> {
    let library = "/var/lib/lab-clock/clock.so";
    let plan = Plan {
        sites: "--clocks homes",
        ..HOMES
    };
    plan.measure(|cluster| {
        let lab = &cluster.lab;
        lab.command(&["power", "b", "off"])?;
        lab.command(&["clock", "b", "-3600"])?;
        lab.command(&["power", "b", "on"])?;
        let booted = Instant::now();
        eventually("the pod runs again", || {
            lab.process("b", "environ", "LAB_POD=1")
        })?;
        cluster.wait_for_traffic()?;
        cluster.record(
            "from the reboot until all pods are connected",
            booted.elapsed(),
            15,
        );
        let libraries = std::fs::read_to_string(lab.wireguard_process("b")?.join("maps"))?;
        ensure!(
            libraries.contains(library),
            "the WireGuard process has the real clock"
        );
        cluster.wait_for_paths()
    })
}
