//! Decides which certificates to order now, what to report, and which records to delete.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::{Object as _, ObjectKey};
use client_core::event_correlator::EventInfo;
use client_core::reflector::Indexer;
use client_core::writes::ApiWrite;
use gateway_core::ownership::{Owners, RECORD_ANNOTATION, SHARE_ANNOTATION};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

use crate::condition::{self, Condition, Reason};
use crate::record::{self, Failure, FailureKind, Record};
use crate::request::{self, Request};
use crate::source::Source;
use crate::tls_secret::Contents;

#[cfg(test)]
mod tests;

/// Maximum number of attempts that run at the same time.
const MAX_RUNNING: Limit = Limit {
    namespace: 2,
    cluster: 8,
};
/// Maximum number of orders within three hours. Let's Encrypt allows 300 per account.
const MAX_ORDERS: Limit = Limit {
    namespace: 50,
    cluster: 250,
};

/// Limit for the cluster, and a smaller one so that one tenant cannot use it up.
struct Limit {
    namespace: usize,
    cluster: usize,
}

/// Everything that a plan depends on.
pub struct Snapshot<'a> {
    /// Ingresses and Gateways, also those without an issuer.
    pub sources: &'a [Source],
    /// Whether these are all. Otherwise no record is deleted.
    pub is_complete: bool,
    /// Secrets of the type [`tls_secret::TYPE`](crate::tls_secret::TYPE).
    pub tls_secrets: &'a Indexer<Secret>,
    /// Secrets of the type [`storage::SECRET_TYPE`](crate::storage::SECRET_TYPE).
    pub storage: &'a Indexer<Secret>,
    /// Secrets with the fragments of the gateway's configuration, which say who owns a hostname.
    pub fragments: &'a Indexer<Secret>,
    /// TLS Secrets for which an attempt is running.
    pub running: &'a BTreeSet<ObjectKey>,
}

/// What to do.
#[derive(Default)]
pub struct Plan {
    /// Requests for which an attempt starts.
    pub attempts: Vec<Request>,
    /// Independent writes, each with the event to record after it.
    pub writes: Vec<(ApiWrite, Option<EventInfo>)>,
    /// Time of the next plan, if time alone can change the result.
    pub requeue_at: Option<Timestamp>,
}

struct Planner<'a> {
    snapshot: &'a Snapshot<'a>,
    now: Timestamp,
    owners: Owners,
    /// Sources that Orlop does not serve, which therefore have no claims, each with a hostname. The key is that hostname
    /// without its first label.
    unserved: BTreeMap<&'a str, Vec<(&'a str, &'a Source)>>,
    /// Namespace of each recent order, and the time until which it counts.
    orders: Vec<(String, Timestamp)>,
    plan: Plan,
}

/// Returns what to do now.
pub fn plan(snapshot: &Snapshot<'_>, now: Timestamp) -> Plan {
    let secrets = snapshot
        .storage
        .iter()
        .filter(|secret| secret.name().starts_with(record::NAME_PREFIX));
    let mut records: BTreeMap<&str, (&Secret, Record)> = secrets
        .map(|secret| (secret.name(), (secret, Record::decode(secret))))
        .collect();
    let mut planner = Planner::new(snapshot, records.values().map(|(_, record)| record), now);

    // Without a record, the Ingress is that of another controller.
    let own = |source: &Source| {
        if source.is_implicit && !planner.owners.has_record(source.uid()) {
            source.without_issuer()
        } else {
            source.clone()
        }
    };
    let sources: Vec<Source> = snapshot.sources.iter().map(own).collect();

    // Decide on each certificate that is asked for, and report the results at its sources.
    let mut conditions = BTreeMap::new();
    for (secret, request) in request::collect(&sources, snapshot.storage) {
        let record = records
            .remove(&*record::secret_name(&secret))
            .map(|(_, record)| record)
            .unwrap_or_default();
        let (reason, message) = match request {
            Ok(request) => planner.certificate(record.for_request(&request), request),
            Err(error) => (Reason::InvalidRequest, error.to_string()),
        };
        let message = format!(
            "Secret {}: {message}",
            secret.name.chars().take(253).collect::<String>()
        );
        conditions.insert(secret, Condition { reason, message });
    }

    for source in &sources {
        planner.report(source, &conditions);
    }

    // Nothing asks for the remaining records. Delete them once they are no longer needed.
    for (secret, record) in records.into_values().filter(|_| snapshot.is_complete) {
        if record
            .needed_until()
            .is_none_or(|time| planner.is_due(time))
        {
            planner.plan.writes.push((ApiWrite::delete(secret), None));
        }
    }
    planner.plan
}

fn parent(hostname: &str) -> &str {
    hostname.split_once('.').unwrap_or_default().1
}

// === impl Planner ===

impl<'a> Planner<'a> {
    fn new<'r>(
        snapshot: &'a Snapshot<'a>,
        records: impl Iterator<Item = &'r Record>,
        now: Timestamp,
    ) -> Self {
        let mut owners = Owners::default();
        let claims = snapshot
            .fragments
            .iter()
            .filter_map(|secret| secret.annotation(RECORD_ANNOTATION));
        // Error ignored: the source counts as not served until its record is written again.
        claims
            .filter_map(|json| serde_json::from_str(json).ok())
            .for_each(|record| owners.add(&record));
        let unserved: Vec<_> = snapshot
            .sources
            .iter()
            .filter(|source| !owners.has_record(source.uid()))
            .collect();

        let mut planner = Self {
            snapshot,
            now,
            owners,
            unserved: BTreeMap::new(),
            orders: Vec::new(),
            plan: Plan::default(),
        };

        for source in unserved {
            for hostname in &source.hostnames {
                planner
                    .unserved
                    .entry(parent(hostname))
                    .or_default()
                    .push((hostname, source));
            }
        }

        for record in records {
            let counted = record
                .counted_until()
                .filter(|until| crate::record::is_counted(*until, now));
            planner
                .orders
                .extend(counted.map(|until| (record.namespace.clone(), until)));
        }
        planner
    }

    /// Starts an attempt for a request if it needs one, and returns the state of its certificate.
    fn certificate(&mut self, record: Record, request: Request) -> (Reason, String) {
        let secret = self.snapshot.tls_secrets.get(&request.secret);
        let certificate = match Contents::of(secret, &request) {
            Contents::Foreign => return (Reason::SecretNotOwned, Failure::not_owned().message),
            Contents::Missing => return self.order(&record, request),
            Contents::Certificate(certificate) => certificate,
        };

        let valid = format!("the certificate is valid until {}", certificate.not_after);
        if !self.is_due(certificate.renew_at) {
            let problem = self
                .clean_up(&record, request)
                .map(|it| format!("; {it}"))
                .unwrap_or_default();
            return (
                Reason::Issued,
                format!(
                    "{valid}, and is renewed at {}{problem}",
                    certificate.renew_at
                ),
            );
        }

        let (reason, why) = self.order(&record, request);
        if self.is_due(certificate.not_after) {
            (reason, format!("the certificate has expired; {why}"))
        } else if reason == Reason::Pending {
            (Reason::Issued, format!("{valid}; {why}"))
        } else {
            (Reason::RenewalFailed, format!("{valid}; {why}"))
        }
    }

    /// Starts an attempt unless something prevents it, and returns the state of the order.
    fn order(&mut self, record: &Record, request: Request) -> (Reason, String) {
        if let Some(why) = self.conflict(record, &request) {
            return (Reason::HostnameConflict, why);
        }
        if request.addresses.is_empty() && request.dns().is_none() {
            let why =
                "waiting for an IP address in the status; check that the class is served by Orlop";
            return (Reason::Pending, why.to_owned());
        }

        // Only the other challenges show that the requests for a name reach the cluster.
        let needs_claims = request.dns().is_some() && !request.issuer.allows_shared_hostnames;
        let is_unclaimed = |name: &&String| {
            self.owners
                .certificate_rank(&request.secret.namespace, name)
                .is_none()
        };
        if let Some(name) = request
            .hostnames
            .iter()
            .filter(|_| needs_claims)
            .find(is_unclaimed)
        {
            let why =
                format!("waiting until {name} is served; check that the class is served by Orlop");
            return (Reason::Pending, why);
        }

        if self.may_start(record, &request) {
            if let Some(until) = self
                .limited_until(&request.secret.namespace)
                .filter(|_| record.order.is_none())
            {
                self.is_due(until);
                let Limit { namespace, cluster } = MAX_ORDERS;
                let limit = format!(
                    "{namespace} orders of the namespace or {cluster} of the cluster in three hours"
                );
                return (
                    Reason::RateLimited,
                    format!("there were {limit}; next attempt at {until}"),
                );
            }
            self.start(request);
        }

        let Some((failure, retry_at)) = record.failure() else {
            return (Reason::Pending, "a certificate is being ordered".to_owned());
        };
        let reason = match failure.kind {
            FailureKind::Interrupted | FailureKind::Rejected => Reason::OrderFailed,
            FailureKind::NotOwned => Reason::SecretNotOwned,
            FailureKind::RateLimited => Reason::RateLimited,
        };
        (
            reason,
            format!("{}; next attempt at {retry_at}", failure.message),
        )
    }

    /// Starts an attempt that removes the TXT records of a finished order, if any are left. Returns its last failure.
    fn clean_up<'r>(&mut self, record: &'r Record, request: Request) -> Option<&'r str> {
        if record.dns_records.is_empty() || request.issuer.dns.is_none() {
            return None;
        }
        if self.may_start(record, &request) {
            self.start(Request {
                is_cleanup: true,
                ..request
            });
        }
        record.failure().map(|(failure, _)| &*failure.message)
    }

    /// Returns whether neither a backoff nor another attempt delays an attempt.
    fn may_start(&mut self, record: &Record, request: &Request) -> bool {
        let is_due = !record.is_backing_off(self.now)
            || record
                .failure()
                .is_none_or(|(_, retry_at)| self.is_due(*retry_at));
        is_due && !self.snapshot.running.contains(&request.secret)
    }

    /// Returns why a hostname may belong to another tenant.
    fn conflict(&self, record: &Record, request: &Request) -> Option<String> {
        let namespace = &*request.secret.namespace;
        let conflict = |hostname: &String| {
            if let Some(owner) =
                self.owners
                    .certificate_refusal(namespace, request.gateway.as_deref(), hostname)
            {
                let owner = &owner.description;
                return Some(format!(
                    "{owner} has used a name of {hostname} first; its annotation {SHARE_ANNOTATION} can allow this namespace"
                ));
            }

            // The hostnames of the last certificate are exempt, so that nobody can prevent its renewal.
            let unserved = self
                .unserved
                .get(parent(hostname))
                .filter(|_| !record.issued.contains(hostname))?;
            let rank = self.owners.certificate_rank(namespace, hostname);
            let (name, source) = unserved.iter().find(|(name, source)| {
                (name == hostname || name.starts_with('*') || hostname.starts_with('*'))
                    && *source.target.key.namespace != *namespace
                    && rank.is_none_or(|rank| source.created < rank)
            })?;
            Some(format!(
                "the Ingress or Gateway {} of another controller uses the hostname {name} too",
                source.target.key
            ))
        };
        request
            .hostnames
            .iter()
            .filter(|_| !request.issuer.allows_shared_hostnames)
            .find_map(conflict)
    }

    /// Returns the time at which a namespace can order again, if it cannot now.
    fn limited_until(&self, namespace: &str) -> Option<Timestamp> {
        let all = || self.orders.iter();
        let own = || all().filter(|(each, _)| each == namespace);
        let own = own()
            .map(|(_, until)| *until)
            .min()
            .filter(|_| own().count() >= MAX_ORDERS.namespace);
        own.or(all()
            .map(|(_, until)| *until)
            .min()
            .filter(|_| self.orders.len() >= MAX_ORDERS.cluster))
    }

    /// Starts an attempt, unless too many are running. The end of one causes the next plan.
    fn start(&mut self, request: Request) {
        let running = || {
            self.snapshot
                .running
                .iter()
                .chain(self.plan.attempts.iter().map(|request| &request.secret))
        };
        let own = running()
            .filter(|secret| secret.namespace == request.secret.namespace)
            .count();
        if own < MAX_RUNNING.namespace && running().count() < MAX_RUNNING.cluster {
            self.plan.attempts.push(request);
        }
    }

    /// Updates the condition of a source from those of the certificates.
    fn report(&mut self, source: &Source, certificates: &BTreeMap<ObjectKey, Condition>) {
        let condition = source.has_issuer().then(|| {
            let namespace = &source.target.key.namespace;
            let secrets = source
                .secrets
                .keys()
                .map(|name| ObjectKey::new(namespace.clone(), name.as_str()));
            let worst = secrets
                .filter_map(|secret| certificates.get(&secret))
                .max_by_key(|condition| condition.reason);
            worst.cloned().unwrap_or_else(|| Condition {
                reason: Reason::InvalidRequest,
                message: "the TLS settings name no Secret of this namespace for the certificate"
                    .to_owned(),
            })
        });

        if let Some(write) = condition::write(source, condition.as_ref(), self.now) {
            self.plan
                .writes
                .push((write, condition.map(|condition| condition.event(source))));
        }
    }

    /// Returns whether a time has come. If not, requests a plan for that time.
    fn is_due(&mut self, time: Timestamp) -> bool {
        if time > self.now {
            self.plan.requeue_at = Some(
                self.plan
                    .requeue_at
                    .map_or(time, |earlier| earlier.min(time)),
            );
        }
        time <= self.now
    }
}
