//! Servers and nodes work with another address than at their first start, and servers have further names.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use e2e::lab;
use e2e::machine::Machine;
use e2e::wait::eventually;

use super::installation::{self, on_machines, wait_until_served};

pub fn changed() -> Result<()> {
    on_machines(|[server, node], image| {
        installation::start_server(server, "")?;
        installation::prepare_node(server, server, "server", image)?;
        installation::install_agent(server, node, image)?;
        installation::deploy_web(server, 2, server)?;

        reboot_with_other_address(node)?;
        node.start("agent", "")?;
        wait_for_node_address(server, node)?;
        wait_until_served(server, 2).context("after the node has got another address")?;

        // The address of a load balancer in front of the server.
        let balancer = lab::lan_address(200);
        reboot_with_other_address(server)?;
        installation::start_server(server, &format!("--tls-san {balancer}"))?;
        wait_for_node_address(server, server)?;
        // The overlay address stays the same.
        wait_for_field(
            server,
            "endpoints/kubernetes",
            ".subsets[0].addresses[0].ip",
            [10, 243, 0, 1].into(),
        )?;
        server.shell(&format!("ip address add {balancer}/32 dev lo"))?;
        server
            .orlop_ok(&format!(
                "get --raw /readyz --server https://{balancer}:6443"
            ))
            .map(drop)
    })
}

fn reboot_with_other_address(machine: &mut Machine) -> Result<()> {
    machine.cut_power()?;
    machine.renumber()?;
    machine.boot()
}

fn wait_for_node_address(server: &Machine, node: &Machine) -> Result<()> {
    wait_for_field(
        server,
        &format!("node/{}", node.name),
        ".status.addresses[1].address",
        node.address,
    )
}

/// Waits until a field of an object has an address.
fn wait_for_field(server: &Machine, object: &str, path: &str, address: Ipv4Addr) -> Result<()> {
    eventually(&format!("{object} has the address {address}"), || {
        let found = server.orlop_ok(&format!("get {object} -o 'jsonpath={{{path}}}'"))?;
        ensure!(found == address.to_string(), "it has {found}");
        Ok(())
    })
}
