//! Remembers the DNS queries of pods, and finds the names that they could not resolve.
//!
//! A *lookup* is a series of queries: a resolver tries a name with each search domain, and then
//! without any. Most failed queries are therefore steps of a lookup that succeeds. Grouping queries
//! into lookups needs the pod's search domains, which are passed to [`RecentLookups::failed`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_typed::observation::FailedLookup;
use api_typed::observation::recent::{Event, Recent};

/// Code of a name that does not exist.
pub const NXDOMAIN: &str = "NXDOMAIN";
/// Maximum number of names that are remembered per client. A lookup uses one entry per search
/// domain, and one for the bare name.
const MAX_NAMES: usize = 64;
/// Maximum length of a name (RFC 1035). The text of a name is longer only if it has escaped bytes.
const MAX_NAME_BYTES: usize = 253;

/// Response code of a failed query, or `None` if the query returned an address.
pub type Failure = Option<&'static str>;

/// Recorded query. Its `key` is the queried name, and its `value` is the [`Failure`].
type Query = Event<Box<str>, Failure>;

/// Recent queries for addresses, by client. Times are seconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct RecentLookups(Recent<IpAddr, Box<str>, Failure, MAX_NAMES>);

impl RecentLookups {
    /// Records a query. `name` is not called for the successes of a client without failures.
    pub fn record(
        &mut self,
        now: u64,
        client: IpAddr,
        failure: Failure,
        name: impl FnOnce() -> String,
    ) {
        // A success matters only as the end of a lookup whose earlier queries have failed.
        if failure.is_none() && self.0.of(now, &client).all(|query| query.value.is_none()) {
            return;
        }

        let name = normalize(&name());
        if name.len() <= MAX_NAME_BYTES {
            self.0.record(now, client, name.into(), failure);
        }
    }

    /// Forgets the queries from an address, which another pod now has.
    pub fn forget(&mut self, client: IpAddr) {
        self.0.forget(&client);
    }

    /// Returns the names that a client with the domains `search_domains` could not resolve, the
    /// most recent first.
    pub fn failed(&self, now: u64, client: IpAddr, search_domains: &[String]) -> Vec<FailedLookup> {
        // The empty suffix stands for the query without a search domain.
        let mut suffixes: Vec<String> = search_domains
            .iter()
            .map(|domain| format!(".{}", normalize(domain)))
            .collect();
        suffixes.push(String::new());
        let by_name: BTreeMap<&str, &Query> = self
            .0
            .of(now, &client)
            .map(|query| (&*query.key, query))
            .collect();

        let mut failed = Vec::new();
        let mut reported_names = BTreeSet::new();
        for query in self.0.of(now, &client) {
            if query.value.is_none() {
                continue;
            }

            // The names that the program may have written, each with the queries that a lookup of
            // it makes.
            let names = suffixes
                .iter()
                .filter_map(|suffix| query.key.strip_suffix(suffix.as_str()));
            let lookups: Vec<(&str, Vec<&Query>)> = names
                .map(|name| (name, lookup_steps(name, &suffixes, &by_name)))
                .collect();
            let has_succeeded = lookups
                .iter()
                .flat_map(|(_, steps)| steps)
                .any(|step| step.value.is_none());
            if has_succeeded {
                continue;
            }

            // Report the name that explains the most queries.
            let likeliest = lookups
                .into_iter()
                .max_by_key(|(name, steps)| (steps.len(), name.len()));
            if let Some((name, steps)) = likeliest
                && reported_names.insert(name)
                && let Some(step) = deciding_step(name, &steps)
            {
                failed.push(FailedLookup {
                    name: name.to_owned(),
                    code: step.value.unwrap_or_default().to_owned(),
                    count: step.count,
                    age_seconds: query.age(now),
                });
            }
        }
        failed
    }
}

/// Returns the recorded queries for `name` with each of the suffixes.
fn lookup_steps<'a>(
    name: &str,
    suffixes: &[String],
    by_name: &BTreeMap<&str, &'a Query>,
) -> Vec<&'a Query> {
    suffixes
        .iter()
        .filter_map(|suffix| by_name.get(format!("{name}{suffix}").as_str()).copied())
        .collect()
}

/// Returns the query that says why a lookup has failed. `None` if the resolver has not finished.
fn deciding_step<'a>(name: &str, steps: &[&'a Query]) -> Option<&'a Query> {
    // A name without dots means a Service, so the query with the first search domain decides.
    if !name.contains('.') {
        return steps.first().copied();
    }

    // A lookup ends with the bare name, but some resolvers stop at any code other than NXDOMAIN.
    let last = *steps.last()?;
    if *last.key == *name || last.value != Some(NXDOMAIN) {
        Some(last)
    } else {
        None
    }
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEARCH: [&str; 4] = [
        "shop.svc.cluster.local",
        "svc.cluster.local",
        "cluster.local",
        "lan",
    ];
    const POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 2));

    /// Makes the queries of a resolver, until one is for `existing`.
    fn look_up(log: &mut RecentLookups, name: &str, existing: &str) {
        for query in SEARCH
            .iter()
            .map(|domain| format!("{name}.{domain}"))
            .chain([name.to_owned()])
        {
            log.record(5, POD, (query != existing).then_some(NXDOMAIN), || {
                format!("{query}.")
            });
            if query == existing {
                break;
            }
        }
    }

    fn failed(log: &RecentLookups) -> Vec<String> {
        let failed = log.failed(7, POD, &SEARCH.map(str::to_owned));
        failed
            .iter()
            .map(|lookup| {
                format!(
                    "{} {} {}x {}s",
                    lookup.name, lookup.code, lookup.count, lookup.age_seconds
                )
            })
            .collect()
    }

    #[test]
    fn steps_of_successful_lookups_are_no_failures() {
        let mut log = RecentLookups::default();
        look_up(&mut log, "example.org", "example.org");
        look_up(&mut log, "db.prod", "db.prod.svc.cluster.local");
        look_up(&mut log, "wiki", "wiki.lan");
        look_up(
            &mut log,
            "web.shop.svc.cluster.local",
            "web.shop.svc.cluster.local",
        );
        // This one still waits for the upstream servers.
        for domain in &SEARCH[..3] {
            log.record(5, POD, Some(NXDOMAIN), || format!("slow.example.{domain}"));
        }
        assert_eq!(failed(&log), [""; 0]);
    }

    #[test]
    fn failure_has_the_name_that_the_program_wrote_until_it_resolves() {
        let mut log = RecentLookups::default();
        for name in ["DB", "db", "web.prd.svc.cluster.local"] {
            look_up(&mut log, name, "");
        }
        look_up(&mut log, "db.prod", "db.prod.svc.cluster.local");
        log.record(6, POD, Some("SERVFAIL"), || {
            "cache.shop.svc.cluster.local.".into()
        });
        let expected = [
            "cache.shop.svc.cluster.local SERVFAIL 1x 1s",
            "web.prd.svc.cluster.local NXDOMAIN 1x 2s",
            "db NXDOMAIN 2x 2s",
        ];
        assert_eq!(failed(&log), expected);
        look_up(&mut log, "db", "db.shop.svc.cluster.local");
        assert_eq!(failed(&log), expected[..2]);
        log.forget(POD);
        assert!(failed(&log).is_empty());
    }
}
