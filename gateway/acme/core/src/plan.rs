//! Decides which certificates to order now, what to report, and which records to delete.
//!
//! An *order* is the issuer's process for one certificate. An *attempt* is one run of the task that
//! starts or continues an order. A [`Record`] stores the order and its failures between attempts.
//!
//! A certificate that is missing or due for renewal gets an attempt, unless:
//!
//! - its Secret or one of its hostnames belongs to someone else,
//! - its hostnames are not served yet,
//! - an earlier attempt is still running or has recently failed, or
//! - the namespace or the cluster has reached a limit on orders or attempts.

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

/// Maximum length of the name of a Secret. Longer names are invalid, and are shortened in messages.
const MAX_NAME_CHARS: usize = 253;

/// Limit for the cluster, and a smaller limit per namespace, so that no tenant can use up the
/// cluster's limit.
struct Limit {
    namespace: usize,
    cluster: usize,
}

/// Everything that a plan depends on.
pub struct Snapshot<'a> {
    /// Ingresses and Gateways, also those without an issuer.
    pub sources: &'a [Source],
    /// Whether `sources` lists all Ingresses and Gateways. If not, no record is deleted.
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
    /// Which namespace has claimed which hostname, among the sources that Orlop serves.
    owners: Owners,
    /// Hostnames of the sources that Orlop does not serve, which are missing from `owners`. They
    /// are grouped by parent domain, so that a wildcard is next to the names that it covers.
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

    // Other controllers obey `kubernetes.io/tls-acme` too, so it only counts if Orlop serves the
    // Ingress.
    let mut sources = Vec::new();
    for source in snapshot.sources {
        if source.has_implicit_issuer && !planner.owners.has_record(source.uid()) {
            sources.push(source.without_issuer());
        } else {
            sources.push(source.clone());
        }
    }

    // Decide on each certificate that is asked for, and report the results at its sources.
    let mut conditions = BTreeMap::new();
    for (secret, request) in request::collect(&sources, snapshot.storage) {
        let record = records
            .remove(&*record::secret_name(&secret))
            .map(|(_, record)| record)
            .unwrap_or_default();
        let (reason, message) = match request {
            Ok(request) => planner.plan_certificate(record.for_request(&request), request),
            Err(error) => (Reason::InvalidRequest, error.to_string()),
        };
        let name: String = secret.name.chars().take(MAX_NAME_CHARS).collect();
        let message = format!("Secret {name}: {message}");
        conditions.insert(secret, Condition { reason, message });
    }

    for source in &sources {
        planner.update_condition(source, &conditions);
    }

    // Nothing asks for the remaining records. Delete them once they are no longer needed.
    if snapshot.is_complete {
        for (secret, record) in records.into_values() {
            if record
                .needed_until()
                .is_none_or(|time| planner.is_due_or_requeue(time))
            {
                planner.plan.writes.push((ApiWrite::delete(secret), None));
            }
        }
    }
    planner.plan
}

/// Returns a hostname without its first label.
fn parent_domain(hostname: &str) -> &str {
    let (_, domain) = hostname.split_once('.').unwrap_or_default();
    domain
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
        for json in claims {
            // If the claims cannot be decoded, the source counts as not served until they are
            // written again.
            if let Ok(record) = serde_json::from_str(json) {
                owners.add(&record);
            }
        }

        let mut unserved: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for source in snapshot.sources {
            if owners.has_record(source.uid()) {
                continue;
            }
            for hostname in &source.hostnames {
                unserved
                    .entry(parent_domain(hostname))
                    .or_default()
                    .push((hostname.as_str(), source));
            }
        }

        let mut orders = Vec::new();
        for record in records {
            for until in record.counted_until() {
                if record::is_counted(until, now) {
                    orders.push((record.namespace.clone(), until));
                }
            }
        }

        Self {
            snapshot,
            now,
            owners,
            unserved,
            orders,
            plan: Plan::default(),
        }
    }

    /// Starts an attempt for a request if it needs one, and returns the state of its certificate.
    fn plan_certificate(&mut self, record: Record, request: Request) -> (Reason, String) {
        let secret = self.snapshot.tls_secrets.get(&request.secret);
        let certificate = match Contents::from_secret(secret, &request) {
            Contents::Foreign => return (Reason::SecretNotOwned, Failure::not_owned().message),
            Contents::Missing => return self.plan_order(&record, request),
            Contents::Certificate(certificate) => certificate,
        };

        let validity = format!("the certificate is valid until {}", certificate.not_after);
        if !self.is_due_or_requeue(certificate.renew_at) {
            let mut message = format!("{validity}, and is renewed at {}", certificate.renew_at);
            if let Some(problem) = self.plan_dns_cleanup(&record, request) {
                message = format!("{message}; {problem}");
            }
            return (Reason::Issued, message);
        }

        let (reason, explanation) = self.plan_order(&record, request);
        if self.is_due_or_requeue(certificate.not_after) {
            (
                reason,
                format!("the certificate has expired; {explanation}"),
            )
        } else if reason == Reason::Pending {
            (Reason::Issued, format!("{validity}; {explanation}"))
        } else {
            (Reason::RenewalFailed, format!("{validity}; {explanation}"))
        }
    }

    /// Starts an attempt unless something prevents it, and returns the state of the order.
    fn plan_order(&mut self, record: &Record, request: Request) -> (Reason, String) {
        if let Some(explanation) = self.find_conflict(record, &request) {
            return (Reason::HostnameConflict, explanation);
        }
        if request.addresses.is_empty() && request.dns().is_none() {
            let explanation =
                "waiting for an IP address in the status; check that the class is served by Orlop";
            return (Reason::Pending, explanation.to_owned());
        }

        // Unlike the other challenges, DNS-01 does not prove that requests for a name reach the
        // cluster. So the namespace must hold a claim for each name.
        let needs_claims = request.dns().is_some() && !request.issuer.allows_shared_hostnames;
        let is_unclaimed = |name: &&String| {
            self.owners
                .certificate_rank(&request.secret.namespace, name)
                .is_none()
        };
        if needs_claims && let Some(name) = request.hostnames.iter().find(is_unclaimed) {
            let explanation =
                format!("waiting until {name} is served; check that the class is served by Orlop");
            return (Reason::Pending, explanation);
        }

        if self.may_start(record, &request) {
            // Continuing a pending order does not count towards the limits.
            if record.order.is_none()
                && let Some(until) = self.limited_until(&request.secret.namespace)
            {
                self.requeue_at(until);
                let Limit { namespace, cluster } = MAX_ORDERS;
                let limit = format!(
                    "{namespace} orders of the namespace or {cluster} of the cluster in three hours"
                );
                return (
                    Reason::RateLimited,
                    format!("there were {limit}; next attempt at {until}"),
                );
            }
            self.start_within_limits(request);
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

    /// Starts an attempt that removes the TXT records of a finished order, if any are left. Returns
    /// its last failure.
    fn plan_dns_cleanup<'r>(&mut self, record: &'r Record, request: Request) -> Option<&'r str> {
        if record.dns_records.is_empty() || request.issuer.dns.is_none() {
            return None;
        }
        if self.may_start(record, &request) {
            self.start_within_limits(Request {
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
                .is_none_or(|(_, retry_at)| self.is_due_or_requeue(*retry_at));
        is_due && !self.snapshot.running.contains(&request.secret)
    }

    /// Returns why a hostname of the request may belong to another tenant, or `None` if there is no
    /// conflict.
    fn find_conflict(&self, record: &Record, request: &Request) -> Option<String> {
        if request.issuer.allows_shared_hostnames {
            return None;
        }
        request
            .hostnames
            .iter()
            .find_map(|hostname| self.hostname_conflict(record, request, hostname))
    }

    fn hostname_conflict(
        &self,
        record: &Record,
        request: &Request,
        hostname: &str,
    ) -> Option<String> {
        let namespace = &*request.secret.namespace;
        let gateway = request.gateway.as_deref();
        if let Some(owner) = self
            .owners
            .certificate_refusal(namespace, gateway, hostname)
        {
            let owner = &owner.description;
            return Some(format!(
                "{owner} has used a name of {hostname} first; its annotation {SHARE_ANNOTATION} \
                 can allow this namespace"
            ));
        }

        // The hostnames of the last certificate are exempt from the next check, so that nobody can
        // prevent its renewal.
        if record.issued.contains(hostname) {
            return None;
        }

        // Look for an older object in another namespace that another controller serves.
        // The rank gives the age of this namespace's claim. Without a claim, any object is older.
        let rank = self.owners.certificate_rank(namespace, hostname);
        for &(name, source) in self.unserved.get(parent_domain(hostname))? {
            let overlaps = name == hostname || name.starts_with('*') || hostname.starts_with('*');
            let is_older = rank.is_none_or(|rank| source.created < rank);
            if overlaps && is_older && *source.target.key.namespace != *namespace {
                return Some(format!(
                    "the Ingress or Gateway {} of another controller uses the hostname {name} too",
                    source.target.key
                ));
            }
        }
        None
    }

    /// Returns the time at which a namespace can order again, or `None` if it can order now.
    fn limited_until(&self, namespace: &str) -> Option<Timestamp> {
        let namespace_orders = self.orders.iter().filter(|(owner, _)| owner == namespace);
        if namespace_orders.clone().count() >= MAX_ORDERS.namespace {
            return namespace_orders.map(|(_, until)| *until).min();
        }
        if self.orders.len() >= MAX_ORDERS.cluster {
            return self.orders.iter().map(|(_, until)| *until).min();
        }
        None
    }

    /// Starts an attempt, unless too many are running. That needs no timer, because the end of any
    /// attempt triggers the next plan.
    fn start_within_limits(&mut self, request: Request) {
        let planned = self.plan.attempts.iter().map(|attempt| &attempt.secret);
        let running = self.snapshot.running.iter().chain(planned);
        let in_cluster = running.clone().count();
        let in_namespace = running
            .filter(|secret| secret.namespace == request.secret.namespace)
            .count();

        if in_namespace < MAX_RUNNING.namespace && in_cluster < MAX_RUNNING.cluster {
            self.plan.attempts.push(request);
        }
    }

    /// Updates the condition of a source from the states of its certificates.
    fn update_condition(&mut self, source: &Source, certificates: &BTreeMap<ObjectKey, Condition>) {
        let condition = if source.has_issuer() {
            Some(worst_condition(source, certificates))
        } else {
            None
        };

        if let Some(write) = condition::update(source, condition.as_ref(), self.now) {
            let event = condition.map(|condition| condition.event(source));
            self.plan.writes.push((write, event));
        }
    }

    /// Returns whether a time has come. If not, requests a plan for that time.
    fn is_due_or_requeue(&mut self, time: Timestamp) -> bool {
        self.requeue_at(time);
        time <= self.now
    }

    /// Requests another plan no later than `time`, if that is in the future.
    fn requeue_at(&mut self, time: Timestamp) {
        if time > self.now && self.plan.requeue_at.is_none_or(|planned| time < planned) {
            self.plan.requeue_at = Some(time);
        }
    }
}

/// Returns the worst state among the certificates that a source asks for.
fn worst_condition(source: &Source, certificates: &BTreeMap<ObjectKey, Condition>) -> Condition {
    let namespace = &source.target.key.namespace;
    let worst = source
        .secrets
        .keys()
        .map(|name| ObjectKey::new(namespace.clone(), name.as_str()))
        .filter_map(|secret| certificates.get(&secret))
        .max_by_key(|condition| condition.reason);

    match worst {
        Some(condition) => condition.clone(),
        None => Condition {
            reason: Reason::InvalidRequest,
            message: "the TLS settings name no Secret of this namespace for the certificate"
                .to_owned(),
        },
    }
}
