//! VXLAN devices (RFC 7348) with static forwarding entries.

use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::LinkVxlan;
use rtnetlink::packet_route::neighbour::NeighbourFlags;

use super::{Mac, Netlink, has_code};
use crate::NetError;

impl Netlink {
    /// Creates a VXLAN device that sends from the address `local`, and to the UDP port `port`, on which it also
    /// listens. It does not learn addresses from packets. Returns its index.
    pub async fn add_vxlan(
        &self,
        name: &str,
        vni: u32,
        (local, port): (Ipv4Addr, u16),
        mac: Mac,
    ) -> Result<u32, NetError> {
        let link = LinkVxlan::new(name, vni).local(local).port(port).learning(false).address(mac.to_vec());
        let failed = || format!("create VXLAN device {name} on UDP port {port}");
        self.handle.link().add(link.up().build()).execute().await.map_err(NetError::of(failed()))?;
        self.index_of(name).await?.ok_or_else(|| NetError::new(failed(), "it was removed again"))
    }

    /// Lets a VXLAN device send the packets with the next hop `host` to that host, whose device has the address `mac`.
    pub async fn set_vxlan_peer(&self, index: u32, host: Ipv4Addr, mac: Mac) -> Result<(), NetError> {
        let entry = self.handle.neighbours().add_bridge(index, &mac).flags(NeighbourFlags::Own);
        let request = entry.destination(IpAddr::V4(host)).replace();
        request.execute().await.map_err(NetError::of(format!("add the VXLAN peer {host}")))?;
        self.set_neighbour(index, host, mac).await
    }

    /// Deletes the entries of [`Netlink::set_vxlan_peer`]. Succeeds if there are none.
    pub async fn delete_vxlan_peer(&self, index: u32, host: Ipv4Addr, mac: Mac) -> Result<(), NetError> {
        let neighbours = self.handle.neighbours();
        let forwarding = neighbours.add_bridge(index, &mac).flags(NeighbourFlags::Own);
        for mut entry in [neighbours.add(index, IpAddr::V4(host)), forwarding] {
            match neighbours.del(entry.message_mut().clone()).execute().await {
                Err(error) if !has_code(&error, libc::ENOENT) => {
                    return Err(NetError::of(format!("delete the VXLAN peer {host}"))(error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
