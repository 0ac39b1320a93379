//! Difference between two states of a zone, with which another process keeps a copy of the zone.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::{ClusterZone, CustomRecords, ServiceRecords};

/// Namespace and name.
type Key = (String, String);

/// Changes of a zone. In each list, `None` removes the entry.
#[derive(Debug, Serialize, Deserialize)]
pub struct ZoneDelta {
    domain: String,
    services: Vec<(Key, Option<ServiceRecords>)>,
    short_name_clients: Vec<(IpAddr, Option<Key>)>,
    /// `None` if the custom records are unchanged.
    custom: Option<Arc<CustomRecords>>,
}

impl ClusterZone {
    /// Returns the changes since `previous`. The work is proportional to the changes if this zone
    /// was cloned from `previous`.
    pub fn delta_since(&self, previous: &ClusterZone) -> ZoneDelta {
        let custom = if Arc::ptr_eq(&self.custom, &previous.custom) {
            None
        } else {
            Some(self.custom.clone())
        };
        ZoneDelta {
            domain: self.domain.clone(),
            services: changed_entries(&previous.services, &self.services),
            short_name_clients: changed_entries(
                &previous.short_name_clients.owners,
                &self.short_name_clients.owners,
            ),
            custom,
        }
    }

    /// Updates a copy of a zone. The copy begins as [`ClusterZone::default`], and must not be
    /// changed in any other way.
    pub fn apply(&mut self, delta: ZoneDelta) {
        self.domain = delta.domain;
        if let Some(custom) = delta.custom {
            self.custom = custom;
        }

        for ((namespace, name), records) in delta.services {
            self.set_records(&namespace, &name, records);
        }
        for (address, pod) in delta.short_name_clients {
            match pod {
                Some(pod) => self.short_name_clients.owners.insert(address, pod),
                None => self.short_name_clients.owners.remove(&address),
            };
        }
    }
}

fn changed_entries<K: Ord + Clone, V: PartialEq + Clone>(
    previous: &OrdMap<K, V>,
    current: &OrdMap<K, V>,
) -> Vec<(K, Option<V>)> {
    let entries = previous.diff(current).map(|item| match item {
        DiffItem::Add(key, value)
        | DiffItem::Update {
            new: (key, value), ..
        } => (key.clone(), Some(value.clone())),
        DiffItem::Remove(key, _) => (key.clone(), None),
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use api_typed::annotations::{DNS_ALIASES, DOCKER_DNS};
    use k8s_openapi::api::core::v1::{Pod, Service};
    use serde_json::{from_value, json};

    use super::*;
    use crate::zone::DNS_SERVICE;

    #[test]
    fn copy_follows_additions_changes_and_removals() {
        let mut zone = ClusterZone::new("cluster.local");
        let mut sent = ClusterZone::default();
        let mut copy = ClusterZone::default();

        for step in 0..400 {
            let name = format!("name-{}", step * 7 % 150);
            let address = format!("10.0.0.{}", step % 250);
            let annotations = json!({
                DNS_ALIASES: format!("alias-{step}"),
                DOCKER_DNS: "true",
                "orlop.dev/hosts": format!("{address} printer"),
            });
            let object = json!({
                "metadata": {"annotations": annotations},
                "spec": {"clusterIP": address, "containers": []},
                "status": {"podIP": address, "podIPs": [{"ip": address}]},
            });
            let service: Service = from_value(object.clone()).unwrap();
            let pod: Pod = from_value(object).unwrap();
            let mut slices = std::iter::empty();
            if step % 4 == 0 {
                zone.set("shop", &name, None);
                zone.set_pod("shop", &name, None);
                zone.set(DNS_SERVICE.0, DNS_SERVICE.1, Some((&service, &mut slices)));
            } else {
                zone.set("shop", &name, Some((&service, &mut slices)));
                zone.set_pod("shop", &name, Some(&pod));
            }

            let delta = zone.delta_since(&sent);
            assert!(delta.services.len() <= 2);
            copy.apply(from_value(json!(delta)).unwrap());
            sent = zone.clone();

            assert!(copy.services.iter().eq(&zone.services));
            assert_eq!(copy.reverse_names, zone.reverse_names);
            assert_eq!(copy.aliases, zone.aliases);
            assert_eq!(
                copy.short_name_clients.owners,
                zone.short_name_clients.owners
            );
            assert_eq!(copy.custom.names, zone.custom.names);
        }
    }
}
