//! A node that loses power costs seconds, and one that is only slow loses no pod.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::machine::Machine;
use e2e::wait::eventually;
use serde_json::Value;

use crate::installation::{self, NODE_PORT, on_machines, web_pods};
use crate::requests::Load;

const REPLICAS: usize = 3;

/// Cost of one power cut.
#[derive(Debug)]
struct Cost {
    /// Time in which requests failed, from before the power cut until the node had returned.
    outage: Duration,
    /// Time from the power cut until all replicas were ready on other nodes.
    replacement: Duration,
}

/// The limits leave room for a busy host. Without probes between the nodes, the outage takes 10 s or more.
pub fn one_power_cut() -> Result<()> {
    on_machines(|[server, node], image| {
        installation::start_server(server, "")?;
        installation::prepare_node(server, server, "server", image)?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, REPLICAS, server)?;
        let cost = cut_power(server, node, "agent")?;
        ensure!(cost.outage < Duration::from_secs(9), "{cost:?}");
        Ok(())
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
            let lease = "get lease -n kube-system orlop-control-plane -o jsonpath={.spec.holderIdentity}";
            let runs_controllers = entry.orlop_ok(lease)?.starts_with(&victim.name);
            let cost = cut_power(entry, victim, "server")?;
            println!("round {round}, {} (controllers: {runs_controllers}): {cost:.1?}", victim.name);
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
            let restarts = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].clone();
            pods.iter()
                .map(|pod| format!("{} restarted {}", pod["metadata"]["name"], restarts(pod)))
                .collect()
        };
        let before = identities(web_pods(&machines[0])?);
        for _ in 0..std::thread::available_parallelism()?.get() {
            machines[0].shell("setsid sh -c 'while :; do :; done' > /dev/null 2>&1 &")?;
        }
        for minute in 0..60 {
            let stalled =
                machines.iter().enumerate().filter(|(index, _)| [*index, 3].contains(&(minute % 4)));
            let stalls = stalled.map(|(_, machine)| machine.stall_disk(Duration::from_secs(10)));
            let stalls = stalls.collect::<Result<Vec<_>>>()?;
            // A server notices a stall only when it writes.
            machines[0].orlop(&format!("annotate --overwrite service/web minute={minute}"))?;
            drop(stalls);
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
    let name = victim.name.clone();
    let is_on_victim = |pod: &&Value| pod["spec"]["nodeName"] == name.as_str();
    ensure!(web_pods(entry)?.iter().any(|pod| is_on_victim(&pod)), "{name} has no pod");
    let load = Load::start((entry.address, NODE_PORT).into())?;
    std::thread::sleep(Duration::from_secs(3));
    let cut_at = Instant::now();
    victim.cut_power()?;
    eventually("the pods are replaced", || {
        std::thread::sleep(Duration::from_millis(500));
        let pods = web_pods(entry)?;
        let others = pods.iter().filter(|pod| !is_on_victim(pod));
        let ready = others.filter(|pod| pod["status"]["containerStatuses"][0]["ready"] == true).count();
        ensure!(ready == REPLICAS, "{ready} pods are ready on other nodes");
        Ok(())
    })?;
    let replacement = cut_at.elapsed();
    victim.boot()?;
    victim.start(unit, "")?;
    installation::wait_until_ready(entry, victim)?;
    eventually("the replaced pods are gone", || {
        let pods = entry.orlop_ok("get pods -o name")?;
        ensure!(pods.lines().count() == REPLICAS, "{pods}");
        Ok(())
    })?;
    Ok(Cost { outage: load.finish()?.0, replacement })
}
