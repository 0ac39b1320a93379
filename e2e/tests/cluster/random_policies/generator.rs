//! Random specs of NetworkPolicies, which are the same in each run.

use std::net::Ipv4Addr;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

/// Namespaces of the pods. Each has its name in the label `team`.
pub const NAMESPACES: [&str; 2] = ["random-policies-x", "random-policies-y"];
/// Ports on which the pods listen.
pub const PORTS: [u16; 2] = [8080, 8081];

pub struct Generator {
    rng: StdRng,
    /// Addresses of the pods and their nodes.
    addresses: Vec<Ipv4Addr>,
}

impl Generator {
    pub fn new(addresses: Vec<Ipv4Addr>) -> Self {
        Self {
            rng: StdRng::seed_from_u64(1),
            addresses,
        }
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.rng.random_range(0..items.len())]
    }

    pub fn policy(&mut self) -> Value {
        let types: [&[&str]; 4] = [&[], &["Ingress"], &["Egress"], &["Ingress", "Egress"]];
        json!({
            "podSelector": self.pods(),
            "policyTypes": self.pick(&types),
            "ingress": self.list(|it| json!({"from": it.list(Self::peer), "ports": it.list(Self::port)})),
            "egress": self.list(|it| json!({"to": it.list(Self::peer), "ports": it.list(Self::port)})),
        })
    }

    fn list(&mut self, item: fn(&mut Self) -> Value) -> Value {
        (0..*self.pick(&[0, 1, 1, 2, 3]))
            .map(|_| item(self))
            .collect()
    }

    fn pods(&mut self) -> Value {
        self.selector("app", &["a", "b", "c"])
    }

    fn selector(&mut self, key: &str, values: &[&str]) -> Value {
        let values = [*self.pick(values), *self.pick(values)];
        match *self.pick(&["", "", "=", "=", "In", "NotIn", "Exists", "DoesNotExist"]) {
            "" => json!({}),
            "=" => json!({"matchLabels": {key: values[0]}}),
            operator @ ("In" | "NotIn") => {
                json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]})
            }
            operator => json!({"matchExpressions": [{"key": key, "operator": operator}]}),
        }
    }

    fn peer(&mut self) -> Value {
        let key = *self.pick(&["team", "kubernetes.io/metadata.name"]);
        let address = self.addresses[self.rng.random_range(0..self.addresses.len())].to_bits();
        let cidr = |bits: u32| {
            format!(
                "{}/{bits}",
                Ipv4Addr::from_bits(address & (u32::MAX << (32 - bits)))
            )
        };
        match self.rng.random_range(0..6) {
            0 => json!({"podSelector": self.pods()}),
            1 => json!({"namespaceSelector": self.selector(key, &NAMESPACES)}),
            2 => {
                json!({"namespaceSelector": self.selector(key, &NAMESPACES), "podSelector": self.pods()})
            }
            3 => json!({"ipBlock": {"cidr": cidr(*self.pick(&[16, 24, 32]))}}),
            4 => json!({"ipBlock": {"cidr": cidr(16), "except": [cidr(32)]}}),
            _ => json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": [cidr(24)]}}),
        }
    }

    fn port(&mut self) -> Value {
        let protocol = *self.pick(&["TCP", "TCP", "UDP"]);
        let port = *self.pick(&PORTS);
        match self.rng.random_range(0..5) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": port}),
            2 => json!({"protocol": protocol, "port": port - 10, "endPort": port}),
            3 => json!({"protocol": protocol, "port": port, "endPort": 40_000}),
            _ => json!({"protocol": protocol, "port": self.pick(&["web", "log"])}),
        }
    }
}
