//! Address that a server announces: selected at every start, and watched while the server runs.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use config::data_dir::DataDir;
use config::host_address::{AddressHistory, AddressPolicy, AddressSelector, has_address};
use tracing::warn;

use crate::server_config::ServerConfig;

/// Flags that determine the address of a server.
#[derive(Clone, Copy, Debug)]
pub struct AddressFlags {
    /// Value of `--advertise-address`.
    pub advertise: Option<IpAddr>,
    /// Address that other flags name: `--bind-address` or `--node-ip`.
    pub implied: Option<IpAddr>,
    /// Value of `--port`.
    pub port: u16,
}

/// Sets the address in `file` to the current one, and saves it. Returns the selector that finds later changes.
pub fn update(
    layout: &DataDir,
    file: &mut ServerConfig,
    flags: AddressFlags,
) -> Result<AddressSelector> {
    let previous = file.address;
    let path = layout.address_history();

    // A damaged file must not keep the server down: the address in `file` is enough to go on.
    let stored: Option<AddressHistory> = match std::fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .inspect_err(|error| warn!(%error, ?path, "ignoring invalid address history"))
            .ok(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            warn!(%error, ?path, "cannot read the address history; ignoring it");
            None
        }
    };

    let policy = AddressPolicy {
        configured: flags.advertise,
        allows_external: true,
        preferred: flags.implied,
        peers: Vec::new(),
        previous: Some(previous.ip()),
        excluded: file.networks.all_cidrs()?,
    };
    let history = stored
        .clone()
        .unwrap_or_else(|| AddressHistory::announced(previous.ip()));
    let mut selector = AddressSelector { policy, history };
    // Without a network, the server still serves this host. It restarts if the network comes up with another address.
    let address = selector.select().unwrap_or(previous.ip());
    file.address = SocketAddr::new(address, flags.port);
    if stored.as_ref() != Some(&selector.history) {
        apiserver::pki::write_private(&path, &serde_json::to_vec_pretty(&selector.history)?)
            .context("cannot save the address of this server")?;
    }
    if file.address != previous {
        file.write(layout)?;
        if !previous.ip().is_loopback() {
            warn!(
                "the address of this server has changed from {previous} to {}; kubeconfigs and load balancers on other hosts need the new one",
                file.address
            );
        }
    }
    if address.is_loopback() && flags.advertise.or(flags.implied).is_none() {
        warn!(
            "no default route: other hosts cannot reach this server; set its address with --advertise-address"
        );
    } else if !has_address(address)
        && (flags.advertise.is_some() || selector.history.external().is_some())
    {
        warn!(
            "this server announces {address}, which this host does not have; unless that is forwarded to this host (NAT), correct it with --advertise-address"
        );
    }
    selector.policy.previous = Some(address);
    Ok(selector)
}
