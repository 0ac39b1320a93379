//! `service-address-unique`: no two services have the same cluster IP or node port.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::Value;
use store_core::{KvChange, KvEvent};

use crate::event_loop::Sim;

/// Checker of service addresses.
pub struct Services {
    sim: Sim,
    /// Addresses and node ports of each service.
    addresses_by_service: RefCell<BTreeMap<Bytes, Vec<String>>>,
}

// === impl Services ===

impl Services {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            addresses_by_service: RefCell::default(),
        }
    }

    /// Checks a store event of a service.
    pub fn applied(&self, event: &KvEvent) {
        let mut addresses_by_service = self.addresses_by_service.borrow_mut();
        let KvChange::Put { value, .. } = &event.change else {
            addresses_by_service.remove(&event.key);
            return;
        };
        let service = super::decode(value);
        let addresses = service["spec"]["clusterIPs"]
            .as_array()
            .into_iter()
            .flatten();
        let addresses = addresses
            .filter_map(Value::as_str)
            .filter(|it| *it != "None")
            .map(str::to_owned);
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        let ports = ports
            .filter_map(|port| port["nodePort"].as_u64())
            .map(|port| format!("node port {port}"));
        let own: Vec<String> = addresses.chain(ports).collect();
        for (other, theirs) in addresses_by_service
            .iter()
            .filter(|(other, _)| **other != event.key)
        {
            if let Some(shared) = own.iter().find(|it| theirs.contains(it)) {
                let names =
                    [&event.key, other].map(|key| String::from_utf8_lossy(key).into_owned());
                let message = format!("{} and {} both have {shared}", names[0], names[1]);
                self.sim.report_violation("service-address-unique", message);
            }
        }
        addresses_by_service.insert(event.key.clone(), own);
    }
}
