//! Addresses and ports that the load balancers hold.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_typed::load_balancer::{
    AddressSource, assigned_ports, ingress, ingress_address, is_gateway,
};
use k8s_openapi::api::core::v1::Service;

use crate::framework::cache::Key;

/// Protocol and number of a port.
pub type Port = (String, i32);

/// What a Service can hold.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// Address. Services with the same sharing key can hold it together.
    Address(IpAddr),
    /// Port on such an address.
    AddressPort(IpAddr, Port),
    /// Port on the addresses of the nodes.
    Port(Port),
    /// Port of the gateway on the addresses of the nodes. Several Gateways can share it.
    GatewayPort(Port),
}

/// Claims of all Services.
///
/// A Service holds what its status has, and what its latest plan has reserved. So a claim is not
/// given to a second Service while a write is in flight, nor before the write that releases it has
/// been observed.
#[derive(Debug, Default)]
pub struct Allocations {
    observed: BTreeMap<Key, BTreeSet<Claim>>,
    reserved: BTreeMap<Key, BTreeSet<Claim>>,
    holders: BTreeMap<Claim, BTreeSet<Key>>,
}

impl Claim {
    /// Returns the claim of a Service for a port of the nodes.
    pub fn port_of(service: &Service, port: Port) -> Claim {
        if is_gateway(service) {
            Claim::GatewayPort(port)
        } else {
            Claim::Port(port)
        }
    }

    /// Returns the claims in the status of a Service. Addresses of other controllers count too.
    pub fn observed(service: &Service) -> BTreeSet<Claim> {
        let ports: Vec<Port> = assigned_ports(service)
            .map(|(protocol, port)| (protocol.to_owned(), port))
            .collect();
        if AddressSource::of(service) == Some(AddressSource::Nodes) {
            return ports
                .into_iter()
                .map(|port| Claim::port_of(service, port))
                .collect();
        }

        let addresses = ingress(service).iter().filter_map(ingress_address);
        addresses
            .flat_map(|address| Claim::of_address(address, &ports))
            .collect()
    }

    /// Returns the claims for an address of a Service's own, with these ports.
    pub fn of_address(address: IpAddr, ports: &[Port]) -> BTreeSet<Claim> {
        ports
            .iter()
            .map(|port| Claim::AddressPort(address, port.clone()))
            .chain([Claim::Address(address)])
            .collect()
    }
}

// === impl Allocations ===

impl Allocations {
    /// Records the claims in the status of a Service. Returns whether it has released any.
    pub fn observe(&mut self, key: &Key, claims: BTreeSet<Claim>) -> bool {
        self.update(key, claims, |this| &mut this.observed)
    }

    /// Replaces the reservations of a Service. Returns whether it has released any claim.
    pub fn reserve(&mut self, key: &Key, claims: BTreeSet<Claim>) -> bool {
        self.update(key, claims, |this| &mut this.reserved)
    }

    fn update(
        &mut self,
        key: &Key,
        claims: BTreeSet<Claim>,
        table: fn(&mut Self) -> &mut BTreeMap<Key, BTreeSet<Claim>>,
    ) -> bool {
        let old_claims = self.held_by(key);
        if claims.is_empty() {
            table(self).remove(key);
        } else {
            table(self).insert(key.clone(), claims);
        }
        let new_claims = self.held_by(key);

        for claim in new_claims.difference(&old_claims) {
            self.holders
                .entry(claim.clone())
                .or_default()
                .insert(key.clone());
        }
        for claim in old_claims.difference(&new_claims) {
            if let Some(holders) = self.holders.get_mut(claim) {
                holders.remove(key);
                if holders.is_empty() {
                    self.holders.remove(claim);
                }
            }
        }
        !old_claims.is_subset(&new_claims)
    }

    /// Returns the claims of a Service.
    pub fn held_by(&self, key: &Key) -> BTreeSet<Claim> {
        self.observed
            .get(key)
            .into_iter()
            .chain(self.reserved.get(key))
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns the Services that hold a claim.
    pub fn holders(&self, claim: &Claim) -> impl Iterator<Item = &Key> + use<'_> {
        self.holders.get(claim).into_iter().flatten()
    }

    /// Returns another Service because of which the Service `key` cannot have a claim.
    ///
    /// If several hold it, for example after somebody has edited a status, the first one keeps it.
    pub fn conflict(&self, key: &Key, claim: &Claim) -> Option<&Key> {
        let other_holder = |claim: &Claim| {
            self.holders
                .get(claim)?
                .first()
                .filter(|first| *first != key)
        };
        match claim {
            Claim::Address(_) | Claim::AddressPort(..) => other_holder(claim),
            Claim::Port(port) => {
                let mut gateways = self.holders(&Claim::GatewayPort(port.clone()));
                other_holder(claim).or(gateways.find(|gateway| *gateway != key))
            }
            Claim::GatewayPort(_)
                if self
                    .holders
                    .get(claim)
                    .is_some_and(|keys| keys.contains(key)) =>
            {
                None
            }
            Claim::GatewayPort(port) => other_holder(&Claim::Port(port.clone())),
        }
    }
}
