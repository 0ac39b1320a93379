//! Statistics of the server errors of routes, for automatic rollbacks and `orlop why`
//! (docs/adr/057-automatic-rollback.md).
//!
//! Each gateway counts successes and errors per route and client. A server sends a [`Query`] to all
//! gateways, and adds their [`Report`]s up to a [`Summary`]. A query names two periods: the
//! *baseline* before a release, and the *observed* period, which lasts until now.
//!
//! Messages contain ages instead of timestamps, so the clocks of the nodes need not agree.

mod by_client;
pub mod error_rate;
pub mod failed_requests;
pub mod failures;
mod log;
pub mod outcome;
pub mod probe;
pub mod redirect;
mod tracker;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::by_client::{ByClient, ClientId};
use self::failed_requests::FailedRequests;
use self::failures::Failures;
pub use self::log::ErrorLog;
pub use self::tracker::{Sample, Tracker};

/// Resource of `history.orlop.dev` whose list is a [`Summary`].
pub const ERRORS_RESOURCE: &str = "routeerrors";
/// Like [`ERRORS_RESOURCE`], but listing it also starts probes of the routes.
pub const PROBES_RESOURCE: &str = "routeprobes";
/// Resource of `history.orlop.dev` whose list has [`Summary::failed_requests`].
pub const FAILURES_RESOURCE: &str = "routefailures";
/// Length of the baseline period before a release, in seconds.
pub const BASELINE_SECONDS: u64 = 600;
/// Maximum number of routes in a query.
pub const MAX_ROUTES: usize = 64;

/// Question to a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// Namespace of the routes.
    pub namespace: String,
    /// Routes, as `KIND/NAME`.
    pub routes: Vec<String>,
    /// Age of the start of [`RouteCounts::before`], in seconds.
    pub baseline_start: u64,
    /// Age of the end of [`RouteCounts::before`], in seconds.
    pub baseline_end: u64,
    /// Age of the start of [`RouteCounts::during`], which ends now.
    pub observed: u64,
    /// Whether the gateway starts probes of the routes. Later answers have their results.
    pub probe: bool,
    /// Whether the answer has [`Report::failures`].
    pub failures: bool,
    /// Whether the answer has [`Report::failed_requests`] instead of [`Report::routes`].
    pub failed_requests: bool,
}

/// Answer of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Whether the process is younger than [`Query::observed`], so that requests may be missing.
    pub restarted: bool,
    /// Counts of the queried routes that the gateway serves.
    pub routes: BTreeMap<String, RouteCounts>,
    /// What fails now, in all namespaces.
    pub failures: Failures,
    /// Failed requests of all the routes together.
    pub failed_requests: Vec<FailedRequests>,
}

/// Answers of all gateways, added up. Clients have numbers that say nothing about their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// Whether the counts of a node are missing, wholly or in part.
    pub incomplete: bool,
    /// Names of the nodes whose counts are missing, as far as the caller may see them.
    pub silent_nodes: Vec<String>,
    /// Counts of the queried routes that any gateway serves.
    pub routes: BTreeMap<String, RouteCounts>,
    /// Failed requests of all the routes together.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_requests: Vec<FailedRequests>,
}

/// Counts of a route in the two periods of a [`Query`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteCounts {
    /// Counts in the baseline period before the release.
    pub before: Counts,
    /// Counts in the period in which the release is observed.
    pub during: Counts,
}

/// Counts of a route in one period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Counts {
    /// Client requests that ended without a server error.
    pub successes: ByClient,
    /// Client requests that ended with a server error.
    pub errors: ByClient,
    /// GET requests for the path that probes use, including the probes.
    pub probed_path: Tally,
    /// Requests of the gateway itself.
    pub probes: Tally,
}

/// Numbers of requests with and without a server error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    /// Requests without a server error.
    pub successes: u64,
    /// Requests with a server error.
    pub errors: u64,
}

// === impl RouteCounts ===

impl RouteCounts {
    /// Adds the counts of another gateway or route.
    pub fn add(&mut self, other: &RouteCounts) {
        self.before.add(&other.before);
        self.during.add(&other.during);
    }
}

// === impl Counts ===

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.successes.add(&other.successes);
        self.errors.add(&other.errors);
        self.probed_path.add(other.probed_path);
        self.probes.add(other.probes);
    }

    /// Returns the requests of all clients.
    pub fn total(&self) -> Tally {
        Tally {
            successes: self.successes.total(),
            errors: self.errors.total(),
        }
    }
}

// === impl Tally ===

impl Tally {
    /// Returns the number of all requests.
    pub fn requests(self) -> u64 {
        self.successes.saturating_add(self.errors)
    }

    fn add(&mut self, other: Tally) {
        self.successes = self.successes.saturating_add(other.successes);
        self.errors = self.errors.saturating_add(other.errors);
    }

    fn record(&mut self, is_error: bool) {
        self.add(Tally {
            successes: u64::from(!is_error),
            errors: u64::from(is_error),
        });
    }
}

// === impl Summary ===

impl Summary {
    /// Replaces the addresses of clients with numbers. A client has the same number in all routes
    /// and periods.
    pub fn hide_addresses(&mut self) {
        let mut numbers = BTreeMap::new();
        for route in self.routes.values_mut() {
            for counts in [&mut route.before, &mut route.during] {
                counts.errors.renumber(&mut numbers);
                counts.successes.renumber(&mut numbers);
            }
        }
    }
}
