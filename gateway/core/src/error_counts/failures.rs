//! Ongoing failures of all routes, as the gateways report them for `orlop why`.
//!
//! A [`Series`] counts the requests since a first failure, and its [`Scope`] says which requests
//! belong to it. The [`Tracker`](super::Tracker) opens and ends the series.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error_rate::{self, Rise};
use super::{ByClient, Counts, RouteCounts, Tally};

/// Maximum size of the JSON of each of the two lists of one gateway. Both together must fit into
/// the 128 KiB that a server reads of an answer.
const MAX_LIST_BYTES: usize = 60 << 10;

/// Failures of one or more gateways. Routes and Services without any are absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Failures {
    /// Requests that keep failing.
    pub series: Vec<Series>,
    /// Endpoints that have not responded, at most one for each port of a Service and each gateway.
    pub unanswered: Vec<GatewayError>,
    /// Whether entries were left out to limit the size of the answer.
    pub is_truncated: bool,
    /// Number of gateways that have not answered in time. The server sets it.
    pub silent_gateways: usize,
}

/// Last failure of a gateway to reach an endpoint of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayError {
    /// Key of the Service's port. See [`service_name`].
    pub service: String,
    /// Node of the gateway. The server sets it.
    pub node: String,
    /// Address and port of the endpoint, which has not responded since.
    pub backend: String,
    /// What failed, such as `connection refused`.
    pub message: String,
    /// Age of the failure.
    pub age_seconds: u64,
}

/// Requests that a [`Series`] counts. A path is a pattern, with `*` for each segment that looks
/// like an ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Scope {
    /// Server errors of all requests to the Service.
    #[default]
    Service,
    /// Server errors of one endpoint.
    Endpoint(SocketAddr),
    /// Server errors for one path.
    Path(String),
    /// Responses with status 400, 403, 404 or 421 for one path, since the Service last sent any
    /// other status. If Service and path are empty, the series instead counts the gateway's own 403
    /// responses, and all 429 responses.
    Rejected(String),
    /// Responses with status 413 for one path, from the gateway or a backend.
    TooLarge(String),
    /// Redirects that lead back to one path, from the gateway or a backend. If
    /// [`Series::internal_address`] is set, the series instead counts redirects from this path to
    /// an address that clients cannot reach.
    Loop(String),
}

/// Requests of a route since a first failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Series {
    /// Route, as `KIND/NAMESPACE/NAME`.
    pub route: String,
    /// Key of the Service's port; empty for a loop and for refused requests. See [`service_name`].
    pub service: String,
    /// Requests that count.
    pub scope: Scope,
    /// Requests that have failed.
    pub errors: ByClient,
    /// Requests that succeeded. For a loop, these are the requests for other paths that were not
    /// redirected.
    pub successes: ByClient,
    /// Number of errors for paths that have worked before. This excludes the paths that scanners
    /// guess.
    pub known_path_errors: u64,
    /// Whether a GET request has failed for the path that probes use: the shortest path that the
    /// route names.
    pub has_probed_path: bool,
    /// Status of the last failure; 0 if there was no response.
    pub status: u16,
    /// Endpoint of the last failure; `None` if the gateway itself has responded.
    pub endpoint: Option<SocketAddr>,
    /// Host and port to which the last failure redirected, if they look like the backend's own
    /// address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_address: Option<String>,
    /// Age of the last failure.
    pub age_seconds: u64,
    /// Time from the first failure to the last.
    pub duration_seconds: u64,
    /// Longest time between two failures.
    pub longest_gap_seconds: u64,
    /// Age of the last response of the Service that [`Scope::Rejected`] does not count, if one is
    /// known.
    pub accepted_age_seconds: Option<u64>,
}

/// Returns `NAMESPACE/NAME` for a key of [`Config::services`](crate::model::Config::services).
pub fn service_name(key: &str) -> &str {
    // The port follows a colon, and the protocol a plus sign.
    key.split([':', '+']).next().unwrap_or(key)
}

// === impl Failures ===

impl Failures {
    /// Returns the failures of one gateway, as far as they fit into an answer.
    pub fn new(mut series: Vec<Series>, mut unanswered: Vec<GatewayError>) -> Failures {
        let count = series.len() + unanswered.len();
        // Sort by importance, because the ends of the lists may be cut off.
        series.sort_by_key(|series| {
            (
                series.scope != Scope::Service,
                Reverse(series.errors.total()),
            )
        });
        unanswered.sort_by_key(|error| error.age_seconds);

        let series = truncate_fairly(series, |series| series.route.split('/').nth(1));
        let unanswered = truncate_fairly(unanswered, |error| error.service.split('/').next());
        let is_truncated = series.len() + unanswered.len() < count;
        Failures {
            series,
            unanswered,
            is_truncated,
            silent_gateways: 0,
        }
    }
}

/// Returns as many items as fit into [`MAX_LIST_BYTES`], such that no namespace crowds out the
/// others.
fn truncate_fairly<T: Serialize>(items: Vec<T>, namespace: fn(&T) -> Option<&str>) -> Vec<T> {
    // Put the first item of each namespace first, then the second item of each, and so on.
    let mut counts: BTreeMap<Option<String>, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for item in items {
        let count = counts
            .entry(namespace(&item).map(str::to_owned))
            .or_default();
        *count += 1;
        ranked.push((*count, item));
    }
    ranked.sort_by_key(|(rank, _)| *rank);

    let mut bytes = 0;
    let mut selected = Vec::new();
    for (_, item) in ranked {
        bytes += json!(item).to_string().len() + ",".len();
        if bytes > MAX_LIST_BYTES {
            break;
        }
        selected.push(item);
    }
    selected
}

// === impl Series ===

impl Series {
    /// Returns the requests of all clients.
    pub fn total(&self) -> Tally {
        Tally {
            successes: self.successes.total(),
            errors: self.errors.total(),
        }
    }

    /// Judges the share of errors. A series has no baseline period, so it is compared with the
    /// small share that [`error_rate`] assumes for an empty baseline.
    pub fn rise(&self) -> Rise {
        let during = Counts {
            successes: self.successes.clone(),
            errors: self.errors.clone(),
            ..Counts::default()
        };
        error_rate::rise(&RouteCounts {
            before: Counts::default(),
            during,
        })
    }

    /// Adds the series of another gateway with the same scope.
    pub fn add(&mut self, other: &Series) {
        self.errors.add(&other.errors);
        self.successes.add(&other.successes);
        self.known_path_errors = self
            .known_path_errors
            .saturating_add(other.known_path_errors);
        self.has_probed_path |= other.has_probed_path;
        self.duration_seconds = self.duration_seconds.max(other.duration_seconds);
        self.longest_gap_seconds = self.longest_gap_seconds.max(other.longest_gap_seconds);
        if let Some(other_age) = other.accepted_age_seconds
            && self.accepted_age_seconds.is_none_or(|age| other_age < age)
        {
            self.accepted_age_seconds = Some(other_age);
        }

        // Keep the details of the most recent failure.
        if other.age_seconds < self.age_seconds {
            self.age_seconds = other.age_seconds;
            self.status = other.status;
            self.endpoint = other.endpoint;
            self.internal_address.clone_from(&other.internal_address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_does_not_displace_the_others() {
        let series = |route: &str| Series {
            route: route.into(),
            ..Series::default()
        };
        let mut all = vec![series("Ingress/loud/web"); 1000];
        all.push(series("Ingress/quiet/web"));

        let failures = Failures::new(all, Vec::new());
        assert!(failures.is_truncated && json!(failures).to_string().len() < 64 << 10);
        assert_eq!(failures.series[1].route, "Ingress/quiet/web");
    }
}
