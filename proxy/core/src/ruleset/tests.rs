use std::collections::{BTreeMap, BTreeSet};

use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;

/// Fake kernel that rejects the changes that netlink would reject.
#[derive(Default)]
struct Kernel {
    entries: BTreeSet<Entry>,
}

impl Kernel {
    fn apply(&mut self, transaction: &RulesetUpdate) {
        for change in &transaction.changes {
            let accepted = match *change {
                RulesetChange::Add(entry) => {
                    !self.entries.iter().any(|other| has_same_key(*other, entry))
                        && self.entries.insert(entry)
                }
                RulesetChange::Remove(entry) => self.entries.remove(&entry),
            };
            assert!(accepted, "the kernel refuses {change:?}");
        }
    }

    /// Returns the backends that connections to a frontend can reach.
    fn reachable(&self, frontend: Frontend, clients: Clients) -> BTreeSet<Backend> {
        let chain = self.entries.iter().find_map(|entry| match *entry {
            Entry::Frontend(key, those, chain) if (key, those) == (frontend, clients) => {
                Some(chain)
            }
            _ => None,
        });
        let chain = chain.map(|id| {
            let with_id = |entry: &Entry| match *entry {
                Entry::Chain(other, chain) if other == id => Some(chain),
                _ => None,
            };
            self.entries.iter().find_map(with_id).unwrap()
        });
        let Some(Chain::Select(selector)) = chain else {
            return BTreeSet::new();
        };
        let backend = |number| {
            self.entries.iter().find_map(|entry| match *entry {
                Entry::Backend(key, those, n, backend)
                    if (key, those, n) == (frontend, clients, number) =>
                {
                    Some(backend)
                }
                _ => None,
            })
        };
        (0..selector.size)
            .map(|number| backend(number).unwrap())
            .collect()
    }

    fn check(&self, services: &BTreeMap<String, ServiceRules>) {
        let mut pools: BTreeMap<Frontend, &BackendPool> = BTreeMap::new();
        for (frontend, pool) in services.values().flatten() {
            let owned = pools.entry(*frontend).or_insert(pool);
            if pool.exclusive && !owned.exclusive {
                *owned = pool;
            }
        }
        for (frontend, pool) in &pools {
            for (clients, backends) in [
                (Clients::All, &pool.backends),
                (Clients::Internal, &pool.internal_backends),
            ] {
                assert_eq!(
                    self.reachable(*frontend, clients),
                    backends.iter().copied().collect()
                );
            }
        }
        let mut fresh = Ruleset::default();
        let needed: BTreeSet<_> = pools
            .iter()
            .flat_map(|(frontend, pool)| fresh.frontend_entries(*frontend, pool))
            .collect();
        assert_eq!(self.entries.len(), needed.len());
    }
}

fn has_same_key(one: Entry, other: Entry) -> bool {
    match (one, other) {
        (Entry::Chain(a, b), Entry::Chain(c, d)) => a == c || b == d,
        (Entry::Frontend(a, b, _), Entry::Frontend(c, d, _)) => (a, b) == (c, d),
        (Entry::Backend(a, b, c, _), Entry::Backend(d, e, f, _)) => (a, b, c) == (d, e, f),
        _ => one == other,
    }
}

fn backend(last: u8) -> Backend {
    Backend {
        address: IpAddr::V4(Ipv4Addr::new(10, 244, 0, last)),
        port: 8080,
        is_local: last < 4,
    }
}

fn frontend(service: u8, protocol: Protocol) -> Frontend {
    Frontend {
        address: IpAddr::V4(Ipv4Addr::new(10, 96, 0, service)),
        protocol,
        port: 80,
    }
}

fn rules(service: u8, protocol: Protocol, backends: &[u8]) -> ServiceRules {
    let backends = backends.iter().copied().map(backend).collect();
    BTreeMap::from([(
        frontend(service, protocol),
        BackendPool {
            backends,
            ..BackendPool::default()
        },
    )])
}

/// New rules of one service, and whether the kernel loses its rules afterwards.
#[derive(Clone, Debug)]
struct Step {
    service: u8,
    frontend: u8,
    backends: BTreeSet<u8>,
    masquerade: bool,
    exclusive: bool,
    removed: bool,
    /// The kernel loses its rules, and they are rebuilt.
    rebuilt: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let target = (0u8..4, 0u8..3, prop::collection::btree_set(1u8..9, 0..6));
    let flags = (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>());
    (target, flags).prop_map(
        |((service, frontend, backends), (masquerade, exclusive, removed, rebuilt))| Step {
            service,
            frontend,
            backends,
            masquerade,
            exclusive,
            removed,
            rebuilt,
        },
    )
}

proptest! {
    #[test]
    fn kernel_rules_match_services_after_any_history(history in prop::collection::vec(step(), 1..40)) {
        let mut ruleset = Ruleset::default();
        let mut kernel = Kernel::default();
        let mut services = BTreeMap::new();
        for step in history {
            let key = format!("default/{}", step.service);
            let backends: Vec<u8> = step.backends.into_iter().collect();
            let mut service_rules = rules(step.frontend, Protocol::Tcp, &backends);
            for pool in service_rules.values_mut() {
                (pool.masquerade, pool.exclusive) = (step.masquerade, step.exclusive);
                if !step.masquerade {
                    pool.internal_backends.clone_from(&pool.backends);
                    pool.backends.retain(|backend| backend.is_local);
                }
            }
            if step.removed {
                service_rules.clear();
            }
            kernel.apply(&ruleset.set(&key, service_rules.clone()));
            prop_assert_eq!(ruleset.set(&key, service_rules.clone()), RulesetUpdate::default());
            services.insert(key, service_rules);
            kernel.check(&services);
            if step.rebuilt {
                kernel = Kernel::default();
                kernel.apply(&ruleset.rebuild());
                kernel.check(&services);
            }
        }
    }
}

#[test]
fn adding_a_backend_keeps_the_numbers_of_others() {
    let mut ruleset = Ruleset::default();
    ruleset.set("default/web", rules(1, Protocol::Tcp, &[5, 6]));
    let transaction = ruleset.set("default/web", rules(1, Protocol::Tcp, &[4, 5, 6]));
    let moved: Vec<&RulesetChange> = transaction
        .changes
        .iter()
        .filter(|change| {
            matches!(
                change,
                RulesetChange::Add(Entry::Backend(..)) | RulesetChange::Remove(Entry::Backend(..))
            )
        })
        .collect();
    assert_eq!(
        moved,
        [&RulesetChange::Add(Entry::Backend(
            frontend(1, Protocol::Tcp),
            Clients::All,
            2,
            backend(4)
        ))]
    );
}

#[test]
fn changing_the_frontend_keeps_the_chain() {
    let mut ruleset = Ruleset::default();
    ruleset.set("default/web", rules(1, Protocol::Tcp, &[5]));
    let update = ruleset.set("default/web", rules(2, Protocol::Tcp, &[5]));
    let changes_element = |change: &RulesetChange| {
        let (RulesetChange::Add(entry) | RulesetChange::Remove(entry)) = change;
        matches!(entry, Entry::Backend(..) | Entry::Frontend(..))
    };
    assert!(update.changes.iter().all(changes_element), "{update:?}");
}

#[test]
fn exclusive_service_wins_a_shared_frontend() {
    let mut ruleset = Ruleset::default();
    let mut exclusive = rules(1, Protocol::Tcp, &[5]);
    exclusive
        .values_mut()
        .for_each(|pool| pool.exclusive = true);
    ruleset.set("default/web", exclusive);
    assert_eq!(
        ruleset.set("another/web", rules(1, Protocol::Tcp, &[6])),
        RulesetUpdate::default()
    );
    let taken_over = ruleset.set("default/web", ServiceRules::new());
    assert!(
        taken_over
            .changes
            .contains(&RulesetChange::Add(Entry::Backend(
                frontend(1, Protocol::Tcp),
                Clients::All,
                0,
                backend(6)
            )))
    );
}

#[test]
fn removing_a_udp_backend_reports_stale_flows() {
    let mut ruleset = Ruleset::default();
    let mut stale = |service, protocol, backends: &[u8]| {
        ruleset
            .set(
                &format!("default/{service}"),
                rules(service, protocol, backends),
            )
            .stale_udp_frontends
    };
    let udp = frontend(1, Protocol::Udp);
    assert_eq!(
        stale(1, Protocol::Udp, &[5, 6]),
        [udp],
        "flows from before a restart"
    );
    assert_eq!(stale(1, Protocol::Udp, &[6]), [udp]);
    assert!(stale(1, Protocol::Udp, &[6, 7]).is_empty());
    assert!(stale(2, Protocol::Tcp, &[5]).is_empty());
}
