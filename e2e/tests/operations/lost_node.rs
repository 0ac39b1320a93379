//! A node that loses power costs seconds, and one that is only slow loses no pod.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::machine::{Machine, Stall};
use e2e::wait::{eventually, eventually_before};
use preconditions::timeouts::scaled;
use serde_json::Value;

use super::installation::{self, NODE_PORT, on_machines, web_pods};
use super::requests::Load;

const REPLICAS: usize = 3;
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(150);
/// Limit of the scaled timeout: shorter than the 300 s after which the pods would be evicted anyway.
const MAX_REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(270);

/// Cost of one power cut.
#[derive(Debug)]
struct Cost {
    /// Time in which requests failed, from before the power cut until the node had returned.
    outage: Duration,
    /// Time from the power cut until all replicas were ready on other nodes.
    replacement: Duration,
}

/// Asserts no duration, which would depend on the load of the host; [`twenty_power_cuts`] measures them.
pub fn one_power_cut() -> Result<()> {
    on_machines(|[server, node], image| {
        installation::start_server(server, "--disable-agent")?;
        installation::install_agent(server, server, image)?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, REPLICAS, server)?;
        let survivors = web_pods(server)?
            .iter()
            .filter(|pod| !is_on(pod, node))
            .count();
        ensure!(
            (1..REPLICAS).contains(&survivors),
            "the pods are not spread over both nodes"
        );

        // While the server is stopped, only the probes between the nodes can take the endpoints out of use.
        server.signal("server", "STOP")?;
        node.cut_power()?;
        let served = installation::wait_until_served(server, survivors);
        server.signal("server", "CONT")?;
        served?;

        wait_for_replacement(server, node)?;
        boot_again(server, node, "agent")
    })
}

/// Each host is a server and a node, so some of the power cuts also take the Raft leader and the controllers.
pub fn twenty_power_cuts() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], image| {
        install_three(machines, image)?;
        let mut misses = Vec::new();
        for round in 0..20 {
            machines.rotate_left(1);
            let [entry, victim, _] = &mut *machines;
            entry.orlop_ok("scale deployment/web --replicas 0")?;
            entry.orlop_ok("wait --for=delete pods -l app=web --timeout=60s")?;
            installation::deploy_web(entry, REPLICAS, entry)?;
            let lease =
                "get lease -n kube-system orlop-control-plane -o jsonpath={.spec.holderIdentity}";
            let runs_controllers = entry.orlop_ok(lease)?.starts_with(&victim.name);
            let cost = cut_power(entry, victim, "server")?;
            println!(
                "round {round}, {} (controllers: {runs_controllers}): {cost:.1?}",
                victim.name
            );
            if cost.outage > Duration::from_secs(5) || cost.replacement > Duration::from_secs(30) {
                misses.push(cost);
            }
        }
        ensure!(misses.is_empty(), "{misses:?}");
        Ok(())
    })
}

/// Saturates all cores, and stalls the disks for 10 s of every minute: of each host in turn, and then of all at once.
pub fn hour_of_overload() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], image| {
        install_three(machines, image)?;
        let identities = |pods: Vec<Value>| -> Vec<String> {
            let restarts =
                |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].clone();
            pods.iter()
                .map(|pod| format!("{} restarted {}", pod["metadata"]["name"], restarts(pod)))
                .collect()
        };
        let before = identities(web_pods(&machines[0])?);
        for _ in 0..std::thread::available_parallelism()?.get() {
            machines[0].shell("setsid sh -c 'while :; do :; done' > /dev/null 2>&1 &")?;
        }
        for minute in 0..60 {
            let stalled = machines
                .iter()
                .enumerate()
                .filter(|(index, _)| [*index, 3].contains(&(minute % 4)));
            let stalls = stalled.map(|(_, machine)| machine.stall_disk(Duration::from_secs(10)));
            let stalls = stalls.collect::<Result<Vec<_>>>()?;
            // A server notices a stall only when it writes.
            machines[0].orlop(&format!("annotate --overwrite service/web minute={minute}"))?;
            stalls.into_iter().try_for_each(Stall::wait)?;
            std::thread::sleep(Duration::from_secs(50));
            let now = identities(eventually("a list of the pods", || web_pods(&machines[0]))?);
            ensure!(now == before, "minute {minute}: {before:?} became {now:?}");
        }
        Ok(())
    })
}

/// Runs `web` on three hosts that are servers and nodes.
fn install_three(machines: &[Machine; 3], image: &std::path::Path) -> Result<()> {
    installation::install_servers(machines, "")?;
    for machine in machines {
        installation::prepare_node(machine, machine, "server", image)?;
    }
    installation::deploy_web(&machines[0], REPLICAS, &machines[0])
}

/// Cuts the power of `victim` while `entry` gets requests, and boots it again when its pods have been replaced.
fn cut_power(entry: &Machine, victim: &mut Machine, unit: &str) -> Result<Cost> {
    ensure!(
        web_pods(entry)?.iter().any(|pod| is_on(pod, victim)),
        "{} has no pod",
        victim.name
    );
    let load = Load::start((entry.address, NODE_PORT).into())?;
    std::thread::sleep(Duration::from_secs(3));
    let cut_at = Instant::now();
    victim.cut_power()?;
    wait_for_replacement(entry, victim)?;
    let replacement = cut_at.elapsed();
    boot_again(entry, victim, unit)?;
    Ok(Cost {
        outage: load.finish()?.outage,
        replacement,
    })
}

fn is_on(pod: &Value, machine: &Machine) -> bool {
    pod["spec"]["nodeName"] == machine.name.as_str()
}

/// Waits until all replicas are ready on other nodes than `victim`.
fn wait_for_replacement(entry: &Machine, victim: &Machine) -> Result<()> {
    let deadline = Instant::now() + scaled(REPLACEMENT_TIMEOUT).min(MAX_REPLACEMENT_TIMEOUT);
    eventually_before(deadline, "the pods are replaced", || {
        std::thread::sleep(Duration::from_millis(500));
        let pods = web_pods(entry)?;
        let others = pods.iter().filter(|pod| !is_on(pod, victim));
        let ready = others
            .filter(|pod| pod["status"]["containerStatuses"][0]["ready"] == true)
            .count();
        ensure!(ready == REPLICAS, "{ready} pods are ready on other nodes");
        Ok(())
    })
}

/// Boots `victim`, and waits until it has removed the pods that were replaced.
fn boot_again(entry: &Machine, victim: &mut Machine, unit: &str) -> Result<()> {
    victim.boot()?;
    victim.start(unit, "")?;
    installation::wait_until_ready(entry, victim)?;
    eventually("the replaced pods are gone", || {
        let pods = entry.orlop_ok("get pods -o name")?;
        ensure!(pods.lines().count() == REPLICAS, "{pods}");
        Ok(())
    })
}
