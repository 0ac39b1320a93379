//! A *record* stores the pending order, the failures and the recent orders of one certificate.
//!
//! Each record is a Secret in `kube-system`. So backoff and rate limits survive restarts and
//! changes of the leader, and tenants cannot reset them. [`FailureKind`] says how a failure affects
//! the next attempt.

use std::collections::BTreeSet;
use std::time::Duration;

use api_typed::object::ObjectKey;
use client_core::backoff::exponential;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::dns::TxtRecord;
use crate::request::Request;
use crate::storage;

/// Prefix of the names of the Secrets with records.
pub(crate) const NAME_PREFIX: &str = "acme-order-";
/// Key of the record in its Secret.
const KEY: &str = "record.json";

const HOUR: u64 = 60 * 60;
/// Time for which an order counts against the limits.
const ORDER_WINDOW: Duration = Duration::from_secs(3 * HOUR);
/// First and longest delay after a rejection. Let's Encrypt allows five failed validations of a
/// hostname per hour.
const REJECTION_BACKOFF: (Duration, Duration) =
    (Duration::from_secs(2 * 60), Duration::from_secs(12 * HOUR));
/// First and longest delay after an interruption.
const INTERRUPTION_BACKOFF: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(HOUR));
/// Longest `Retry-After` that is respected. No limit of Let's Encrypt lasts longer.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 24 * HOUR);
/// Largest expected difference between the clocks of servers.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5 * 60);
/// Maximum number of characters of a message that are kept.
const MAX_MESSAGE_CHARS: usize = 700;

/// State of the orders for one Secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// Namespace of the TLS Secret.
    pub(crate) namespace: String,
    /// Name of the TLS Secret.
    name: String,
    /// Digest of the request that the order and the failures belong to.
    request: String,
    /// Order that the next attempt continues.
    pub order: Option<PendingOrder>,
    /// TXT records that may exist in DNS. Each is listed here before it is created, so that it is
    /// removed after the order even if the server crashes in between.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub dns_records: BTreeSet<TxtRecord>,
    /// Times of the recent orders.
    ordered_at: Vec<Timestamp>,
    /// Hostnames of the last certificate.
    pub(crate) issued: BTreeSet<String>,
    /// Number of rejections since the last certificate.
    rejections: u32,
    /// Number of interruptions since the last certificate or rejection.
    interruptions: u32,
    /// Last failure, with the time of the next attempt.
    failure: Option<(Failure, Timestamp)>,
    /// Time of the last failure.
    failed_at: Option<Timestamp>,
}

/// Order that the issuer has accepted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingOrder {
    /// URL of the order.
    pub url: String,
    /// Private key of the certificate, PEM.
    pub key_pem: String,
}

/// Reason why an attempt ended without a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Effect on the next attempt.
    pub kind: FailureKind,
    /// Message for the owner of the Ingress or Gateway.
    pub message: String,
}

/// Effect of a failure on the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// A server was unavailable. The order continues soon.
    Interrupted,
    /// The TLS Secret belongs to someone else. This is checked again soon.
    NotOwned,
    /// A limit of the issuer is reached. The order continues much later.
    RateLimited,
    /// The order cannot succeed. A new order starts much later.
    Rejected,
}

/// Returns the name of the Secret with the record of a TLS Secret.
pub fn secret_name(tls_secret: &ObjectKey) -> String {
    format!(
        "{NAME_PREFIX}{}",
        storage::digest(&json!(tls_secret.to_string()))
    )
}

/// Returns `time` plus `delay` in whole seconds, saturating at the maximum timestamp.
fn add_delay(time: Timestamp, delay: Duration) -> Timestamp {
    let time = time
        .saturating_add(delay)
        .and_then(|time| Timestamp::from_second(time.as_second()));
    time.unwrap_or(Timestamp::MAX)
}

/// Returns whether an order still counts against the limits. `until` is the end of its
/// [`ORDER_WINDOW`]. An order that was recorded in the future, because a clock was ahead, does not
/// count.
pub(crate) fn is_counted(until: Timestamp, now: Timestamp) -> bool {
    now < until && until <= add_delay(now, ORDER_WINDOW + MAX_CLOCK_SKEW)
}

// === impl Record ===

impl Record {
    /// Reads a record. A damaged one counts as empty.
    pub fn decode(secret: &Secret) -> Self {
        let Some(json) = storage::value(secret, KEY) else {
            return Self::default();
        };
        // Error ignored: a new order starts, and its record replaces the damaged record.
        serde_json::from_slice(json).unwrap_or_default()
    }

    /// Returns the Secret with this record.
    pub fn encode(&self) -> Secret {
        let name = secret_name(&ObjectKey::new(&*self.namespace, &*self.name));
        storage::secret(&name, KEY, json!(self).to_string().into_bytes())
    }

    /// Adapts the record to a request. If the request has changed, the pending order and the
    /// failures no longer apply, and are dropped.
    pub fn for_request(self, request: &Request) -> Self {
        let digest = request.digest();
        if self.request == digest {
            return self;
        }

        let namespace = request.secret.namespace.to_string();
        let name = request.secret.name.to_string();
        Self {
            namespace,
            name,
            request: digest,
            ordered_at: self.ordered_at,
            issued: self.issued,
            dns_records: self.dns_records,
            ..Self::default()
        }
    }

    /// Returns the last failure, with the time of the next attempt.
    pub fn failure(&self) -> Option<&(Failure, Timestamp)> {
        self.failure.as_ref()
    }

    /// Whether the delay after a failure still lasts. It ends if the failure was recorded while the
    /// clock was ahead.
    pub fn is_backing_off(&self, now: Timestamp) -> bool {
        let clock_was_set_back = self
            .failed_at
            .is_some_and(|time| time > add_delay(now, MAX_CLOCK_SKEW));
        !clock_was_set_back
            && self
                .failure
                .as_ref()
                .is_some_and(|(_, retry_at)| now < *retry_at)
    }

    /// Counts an order. Must be stored before the order is sent.
    pub fn count_order(&mut self, now: Timestamp) {
        self.ordered_at
            .retain(|time| is_counted(add_delay(*time, ORDER_WINDOW), now));
        self.ordered_at.push(now);
    }

    /// Notes that the certificate of a request is stored.
    pub fn succeed(&mut self, request: &Request) {
        self.issued.clone_from(&request.hostnames);
        self.order = None;
        self.failure = None;
        self.rejections = 0;
        self.interruptions = 0;
    }

    /// Notes a failure. `retry_after` is the time that the issuer has asked for; `jitter` is
    /// random, from 0 to 1.
    pub fn fail(
        &mut self,
        mut failure: Failure,
        retry_after: Option<Timestamp>,
        now: Timestamp,
        jitter: f64,
    ) {
        if failure.kind == FailureKind::Rejected {
            self.order = None;
            self.interruptions = 0;
        }

        // Back off exponentially, and add up to 20% of jitter.
        let ((initial_delay, max_delay), count) = match failure.kind {
            FailureKind::Interrupted | FailureKind::NotOwned => {
                (INTERRUPTION_BACKOFF, &mut self.interruptions)
            }
            FailureKind::RateLimited | FailureKind::Rejected => {
                (REJECTION_BACKOFF, &mut self.rejections)
            }
        };
        let delay = exponential(initial_delay, max_delay, *count).mul_f64(1.0 + jitter / 5.0);
        *count = count.saturating_add(1);

        // Wait at least as long as the issuer asked. The added second makes up for rounding down.
        let issuer_retry_at = match retry_after {
            Some(time) => {
                add_delay(time, Duration::from_secs(1)).min(add_delay(now, MAX_RETRY_AFTER))
            }
            None => now,
        };

        failure.message = failure.message.chars().take(MAX_MESSAGE_CHARS).collect();
        self.failed_at = Some(now);
        self.failure = Some((failure, add_delay(now, delay).max(issuer_retry_at)));
    }

    /// Returns the times until which the orders count against the limits.
    pub(crate) fn counted_until(&self) -> impl Iterator<Item = Timestamp> {
        self.ordered_at
            .iter()
            .map(|time| add_delay(*time, ORDER_WINDOW))
    }

    /// Returns until when the record must be kept after nothing asks for its certificate any more,
    /// or `None` if it can be deleted now. Otherwise recreating an Ingress would reset its limits.
    pub(crate) fn needed_until(&self) -> Option<Timestamp> {
        let counted_until = self.counted_until().max()?;
        match &self.failure {
            Some((_, retry_at)) => Some(counted_until.max(*retry_at)),
            None => Some(counted_until),
        }
    }
}

// === impl Failure ===

impl Failure {
    /// Returns a failure of the kind [`FailureKind::Interrupted`].
    pub fn interrupted(message: impl Into<String>) -> Self {
        Self {
            kind: FailureKind::Interrupted,
            message: message.into(),
        }
    }

    /// Returns a failure of the kind [`FailureKind::NotOwned`].
    pub fn not_owned() -> Self {
        let message = "it exists and belongs to someone else; delete it, or choose another name";
        Self {
            kind: FailureKind::NotOwned,
            message: message.to_owned(),
        }
    }

    /// Returns a failure of the kind [`FailureKind::Rejected`].
    pub fn rejected(message: impl Into<String>) -> Self {
        Self {
            kind: FailureKind::Rejected,
            message: message.into(),
        }
    }

    /// Returns the failure for an error response with this type and HTTP status (RFC 8555, section
    /// 6.7).
    pub fn of_problem(problem_type: &str, status: Option<u16>, message: String) -> Self {
        let error_name = problem_type.trim_start_matches("urn:ietf:params:acme:error:");
        let kind = match (error_name, status) {
            ("rateLimited", _) | (_, Some(429)) => FailureKind::RateLimited,
            ("badNonce" | "serverInternal" | "orderNotReady", _) | (_, Some(500..)) => {
                FailureKind::Interrupted
            }
            _ => FailureKind::Rejected,
        };
        Self { kind, message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_and_orders_from_the_future_delay_nothing() {
        let now = Timestamp::UNIX_EPOCH;
        let mut record = Record::default();
        let ahead = add_delay(now, Duration::from_secs(2 * HOUR));
        record.count_order(ahead);
        record.fail(Failure::not_owned(), None, ahead, 0.0);
        assert!(record.is_backing_off(ahead) && !record.is_backing_off(now));
        assert!(
            record
                .counted_until()
                .all(|until| is_counted(until, ahead) && !is_counted(until, now))
        );
    }
}
