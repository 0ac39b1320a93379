//! Pods, Services, DNS and Ingress work while no server is up, the agent restarts, or the disk stalls.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::machine::Machine;
use e2e::wait::eventually;
use preconditions::timeouts::{default_timeout, scaled};

use super::installation::{self, on_machines, wait_until_served};
use super::requests::resolve_web;

pub fn without_server() -> Result<()> {
    on_machines(|[server, node], image| {
        installation::start_server(server, "--disable-agent")?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, 1, node)?;
        restart_loses_no_query(node, "TERM")?;

        server.cut_power()?;
        restart_loses_no_query(node, "KILL").context("without a server")?;

        node.cut_power()?;
        node.boot()?;
        node.start("agent", "")?;
        wait_until_served(node, 1).context("after a reboot without a server")?;
        resolve_web(node, default_timeout())?;

        server.boot()?;
        installation::start_server(server, "--disable-agent")?;
        installation::deploy_web(server, 2, node).context("after the server has returned")
    })
}

/// Sends DNS queries from the signal until the next agent has started. They may wait, but must be answered.
fn restart_loses_no_query(node: &Machine, signal: &str) -> Result<()> {
    eventually("the name resolves", || {
        resolve_web(node, scaled(Duration::from_secs(1)))
    })?;
    let starts = || node.log("agent").matches("agent started").count();
    let before = starts();
    let deadline = Instant::now() + default_timeout();
    node.signal("agent", signal)?;
    // A query that the agent has read but not answered is lost if it is killed.
    std::thread::sleep(Duration::from_millis(200));
    while starts() == before {
        ensure!(Instant::now() < deadline, "the agent does not start again");
        resolve_web(node, default_timeout()).with_context(|| format!("after SIG{signal}"))?;
        std::thread::sleep(Duration::from_millis(50));
    }
    resolve_web(node, default_timeout())
}

pub fn stalled_disk() -> Result<()> {
    on_machines(|[host], image| {
        installation::start_server(host, "")?;
        installation::prepare_node(host, host, "server", image)?;
        installation::deploy_web(host, 1, host)?;
        // Administrators save their firewall in this way.
        host.shell("nft list ruleset > /run/saved; unshare --net nft --file /run/saved")?;

        // The agent is busy with new pods when the disk stalls.
        host.orlop_ok("scale deployment/web --replicas 4")?;
        let stall = host.stall_disk(Duration::from_secs(15))?;
        while stall.lasts() {
            // Not scaled: with a timeout that outlasts the stall, a query that waits for the disk would pass.
            resolve_web(host, Duration::from_secs(8))?;
            std::thread::sleep(Duration::from_millis(250));
        }
        stall.wait()?;
        wait_until_served(host, 4)?;
        ensure!(
            !host.log("server").contains("lost leadership"),
            "the only server has lost its leadership"
        );
        let events = host.orlop_ok("get events")?;
        ensure!(!events.contains("NodeNotReady"), "{events}");
        Ok(())
    })
}

/// After a power cut of all hosts, the node boots 100 s before the server, so all its retries have backed off.
pub fn late_server() -> Result<()> {
    on_machines(|[server, node], image| {
        installation::start_server(server, "--disable-agent")?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, 1, node)?;
        server.cut_power()?;
        node.cut_power()?;
        node.boot()?;
        node.start("agent", "")?;
        std::thread::sleep(Duration::from_secs(100));
        server.boot()?;
        installation::start_server(server, "--disable-agent")?;
        let ready_at = Instant::now();
        server.orlop_ok("scale deployment/web --replicas 2")?;
        eventually("the node has started the second pod", || {
            let pods = installation::web_pods(server)?;
            ensure!(
                pods.iter()
                    .filter(|pod| pod["status"]["phase"] == "Running")
                    .count()
                    == 2,
                "not running"
            );
            Ok(())
        })?;
        let took = ready_at.elapsed();
        println!("a new pod runs {took:.1?} after the server was ready");
        ensure!(took < Duration::from_secs(3), "it took {took:?}");
        wait_until_served(node, 2)
    })
}
