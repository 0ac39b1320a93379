//! Masquerade rules for a local network whose host runs no service proxy: its packets leave with
//! the host's address.

use formats::cidr::{IpFamily, IpNet};
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{self, table_family};

use crate::nft_rules;

/// Masquerades traffic from `cidr` that leaves through another device than `bridge`, in the network
/// namespace of the calling thread, until [`remove`]. The table is named after `bridge`, so that
/// several clusters on one host do not conflict. Each family has its own.
///
/// # Errors
/// If the kernel rejects the change.
pub fn install(bridge: &str, cidr: impl Into<IpNet>) -> Result<(), NetlinkError> {
    nft_rules::install_egress(&Socket::open()?, &table_name(bridge), bridge, cidr.into())
}

/// Removes the rules of [`install`]. Succeeds if there are none.
///
/// # Errors
/// If the kernel rejects the change.
pub fn remove(bridge: &str) -> Result<(), NetlinkError> {
    let socket = Socket::open()?;
    for family in IpFamily::ALL {
        nftables::remove_table_if_present(&socket, table_family(family), &table_name(bridge))?;
    }
    Ok(())
}

/// Returns whether the rules of [`install`] exist.
///
/// # Errors
/// If the kernel rejects the request.
pub fn is_installed(bridge: &str) -> Result<bool, NetlinkError> {
    let socket = Socket::open()?;
    for family in IpFamily::ALL {
        if nftables::has_table(&socket, table_family(family), &table_name(bridge))? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn table_name(bridge: &str) -> String {
    format!("{bridge}-egress")
}
