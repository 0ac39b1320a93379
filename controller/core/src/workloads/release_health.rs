//! Decides whether a release of an App or a Deployment is broken, from the crashes of its pods and
//! the errors of its routes at the gateway (docs/adr/057-automatic-rollback.md).
//!
//! Error rates are compared with the *baseline*, the time before the rollout. A rise that several
//! clients see fails the release. A route whose rise comes from a single client is only a
//! *suspect*: it fails the release if *probes*, requests of the cluster itself, confirm the rise.

mod crashes;
mod nodes;
mod outages;
mod recovery;
#[cfg(test)]
mod tests;

use api::history::{GROUP, VERSION};
use api::rbac::Rule;
use api_typed::app::ROUTE_KINDS;
use gateway_core::error_counts::error_rate::{self, Rise};
use gateway_core::error_counts::probe::PROBES_PER_ROUND;
use gateway_core::error_counts::{
    BASELINE_SECONDS, ERRORS_RESOURCE, MAX_ROUTES, PROBES_RESOURCE, RouteCounts, Summary, Tally,
};
use jiff::Timestamp;
use serde::Deserialize as _;

pub use self::crashes::CrashCounter;
pub use self::nodes::ReleaseNodes;
pub use self::outages::Outages;
pub use self::recovery::{are_failing, have_recovered};
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults};
use crate::framework::time::add_seconds;

/// Reason of a failure that [`CrashCounter::check`] has found.
pub const CRASHED: &str = "Crashed";
/// Reason of a failure that [`check_routes`] has found.
pub const GATEWAY_ERRORS: &str = "GatewayErrors";
/// Permission that [`check_routes`] needs.
pub const RULE: Rule = Rule {
    group: GROUP,
    resources: &[ERRORS_RESOURCE, PROBES_RESOURCE],
    verbs: &["list"],
};

/// Seconds between two reads of the counts.
const POLL_SECONDS: i64 = 3;
/// Seconds after [`Release::observed_from`] that are not counted: that time is rounded, and
/// gateways learn of ready pods a moment later. A gateway that takes longer has an outage, and
/// [`ReleaseNodes::check_routes`] discards the errors of that time.
const SETTLE_SECONDS: i64 = 2;
/// Maximum number of seconds by which an observation is extended for missing counts or probes.
///
/// A time is right here: the nodes of the release are awaited without a limit, and any other
/// gateway must not hold up all releases. The limit never causes a rollback, only a warning.
const GRACE_SECONDS: i64 = 15;
/// Number of probes of a route in one observation after which no more are started.
const MAX_PROBES: u64 = 3 * PROBES_PER_ROUND;
/// Maximum number of routes that are probed at a time.
const MAX_PROBED_ROUTES: usize = 4;
/// Maximum number of nodes or routes that a message names.
const MAX_NAMES: usize = 3;

/// Release whose routes are observed. The times must be stored in an object, to survive a change of
/// the leader.
#[derive(Clone, Copy, Debug)]
pub struct Release<'a> {
    /// Namespace of the routes.
    pub namespace: &'a str,
    /// Routes, from [`route_name`].
    pub routes: &'a [String],
    /// Start of the rollout. The 10 minutes before it are the baseline.
    pub began: Timestamp,
    /// Time from which errors count. Usually this is when all workloads became ready, because
    /// requests also fail in a good release while a pod is recreated.
    pub observed_from: Timestamp,
    /// End of the observation.
    pub observed_until: Timestamp,
    /// Last time at which an earlier release was rolled back because of [`GATEWAY_ERRORS`].
    pub last_rollback: Option<Timestamp>,
}

/// Result of [`check_routes`].
#[derive(Clone, Debug, PartialEq)]
pub enum RouteVerdict {
    /// The key must be planned again with the result of this read. At most two follow each other.
    Read(LiveRead),
    /// Nothing is decided; the next check is due at this time. It can be shortly after the end of
    /// the observation.
    Observing(Timestamp),
    /// The release has failed.
    Failed {
        /// Description of the errors.
        message: String,
        /// Route whose errors have risen. `None` if only the sum of all routes has risen.
        route: Option<String>,
    },
    /// The observation is over. The warning says what was not observed, or not confirmed, and must
    /// reach the user.
    Passed(Option<String>),
}

/// Reason why the request counts of the gateways are unavailable.
#[derive(Debug, thiserror::Error)]
enum SummaryError {
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("{0}")]
    Read(String),
    #[error("the API server has sent no counts")]
    Missing,
}

/// Description of a rise of errors that fails the release.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct ConfirmedRise {
    message: String,
    route: Option<String>,
}

/// Returns the name of an object in [`Release::routes`]. `None` if the gateway counts no requests
/// for its kind.
pub fn route_name(kind: &str, name: &str) -> Option<String> {
    ROUTE_KINDS
        .contains(&kind)
        .then(|| format!("{kind}/{name}"))
}

/// Compares the errors of a release with the baseline. Without routes, only waits for the end of
/// the observation.
pub fn check_routes(release: &Release, now: Timestamp, reads: &LiveReadResults) -> RouteVerdict {
    let is_over = now >= release.observed_until;
    if release.routes.is_empty() || release.observed_until <= release.observed_from {
        return if is_over {
            RouteVerdict::Passed(None)
        } else {
            RouteVerdict::Observing(release.observed_until)
        };
    }

    let poll = add_seconds(now, POLL_SECONDS);
    let keep_observing = RouteVerdict::Observing(if is_over {
        poll
    } else {
        poll.min(release.observed_until)
    });
    if !is_over && now < add_seconds(release.observed_from, SETTLE_SECONDS) {
        return keep_observing;
    }

    // Read the counts of the gateways. If that fails, retry until the grace period is over.
    let may_wait = now < add_seconds(release.observed_until, GRACE_SECONDS);
    let mut summary = match release.result(ERRORS_RESOURCE, reads).map(parse) {
        None => return RouteVerdict::Read(release.read(ERRORS_RESOURCE, release.routes, now)),
        Some(Ok(summary)) => summary,
        Some(Err(_)) if may_wait => return keep_observing,
        Some(Err(error)) => {
            return RouteVerdict::Passed(Some(format!(
                "errors at the gateway were not observed: {error}"
            )));
        }
    };

    // After a recent rollback, the baseline of the probed path may consist only of the failed
    // probes of that broken release. Discard it, so that it does not excuse new errors.
    if release
        .last_rollback
        .is_some_and(|time| add_seconds(time, BASELINE_SECONDS.cast_signed()) > release.began)
    {
        for counts in summary.routes.values_mut() {
            counts.before.probed_path = Tally::default();
        }
    }

    let suspects = match find_suspects(&summary) {
        Ok(suspects) => suspects,
        Err(ConfirmedRise { message, route }) => return RouteVerdict::Failed { message, route },
    };

    // A rise that comes from one client counts only if the cluster's own probes confirm it.
    let with_fewer_probes = |limit: u64| {
        let routes = suspects
            .iter()
            .filter(move |(_, counts)| counts.during.probes.requests() < limit);
        routes
            .map(|(name, _)| (*name).clone())
            .take(MAX_PROBED_ROUTES)
            .collect::<Vec<_>>()
    };
    let awaits_probes = !with_fewer_probes(PROBES_PER_ROUND).is_empty();
    let is_extended = may_wait && (awaits_probes || summary.incomplete);
    if !is_over || is_extended {
        let routes = with_fewer_probes(MAX_PROBES);
        if routes.is_empty() || release.result(PROBES_RESOURCE, reads).is_some() {
            return keep_observing;
        }
        return RouteVerdict::Read(release.read(PROBES_RESOURCE, &routes, now));
    }

    let mut warnings = Vec::new();
    if let Some((name, counts)) = suspects.first() {
        warnings.push(unconfirmed_warning(name, counts));
    }
    warnings.extend(coverage_warnings(release, &summary));
    if warnings.is_empty() {
        RouteVerdict::Passed(None)
    } else {
        RouteVerdict::Passed(Some(warnings.join("; ")))
    }
}

// === impl Release ===

impl Release<'_> {
    fn path(&self, resource: &str) -> String {
        format!(
            "/apis/{GROUP}/{VERSION}/namespaces/{}/{resource}?",
            self.namespace
        )
    }

    fn read(&self, resource: &str, routes: &[String], now: Timestamp) -> LiveRead {
        let age = |time: Timestamp| now.duration_since(time).as_secs().max(0);
        let routes = routes[..routes.len().min(MAX_ROUTES)].join(",");
        let routes = api::url_encoding::encode(&routes);
        let observed = age(add_seconds(self.observed_from, SETTLE_SECONDS));
        let released = age(self.began).max(observed);
        let path = self.path(resource);
        LiveRead::Path(format!(
            "{path}routes={routes}&releaseSeconds={released}&sinceSeconds={observed}"
        ))
    }

    /// Returns the result of [`Self::read`]. Ignores the query, because the ages in it keep
    /// changing.
    fn result<'r>(&self, resource: &str, reads: &'r LiveReadResults) -> Option<&'r LiveReadResult> {
        let prefix = self.path(resource);
        let is_match =
            |read: &LiveRead| matches!(read, LiveRead::Path(path) if path.starts_with(&prefix));
        reads
            .iter()
            .find(|(read, _)| is_match(read))
            .map(|(_, result)| result)
    }
}

fn parse(result: &LiveReadResult) -> Result<Summary, SummaryError> {
    match result {
        LiveReadResult::Document(document) => Ok(Summary::deserialize(document.as_ref())?),
        LiveReadResult::Failed(error) => Err(SummaryError::Read(error.clone())),
        _ => Err(SummaryError::Missing),
    }
}

/// Returns the routes whose errors rose because of one client, unless a rise is confirmed.
fn find_suspects(summary: &Summary) -> Result<Vec<(&String, &RouteCounts)>, ConfirmedRise> {
    let mut suspects = Vec::new();
    let mut sum = RouteCounts::default();
    for (name, counts) in &summary.routes {
        sum.add(counts);
        match error_rate::rise(counts) {
            Rise::None => {}
            Rise::SeveralClients(before, during) => {
                return Err(ConfirmedRise {
                    message: describe_rise(name, before, during),
                    route: Some(name.clone()),
                });
            }
            Rise::OneClient => suspects.push((name, counts)),
        }
    }

    // Errors can be too few on each route, and still have risen in total.
    match error_rate::rise(&sum) {
        Rise::SeveralClients(before, during) => {
            return Err(ConfirmedRise {
                message: describe_rise("its routes", before, during),
                route: None,
            });
        }
        Rise::OneClient if suspects.is_empty() => {
            suspects.extend(
                summary
                    .routes
                    .iter()
                    .max_by_key(|(_, counts)| counts.during.errors.total()),
            );
        }
        _ => {}
    }

    let is_confirmed = |counts: &RouteCounts| {
        error_rate::is_higher(counts.before.probed_path, counts.during.probes)
    };
    let Some((name, counts)) = suspects.iter().find(|(_, counts)| is_confirmed(counts)) else {
        return Ok(suspects);
    };

    let rise = describe_rise(name, counts.before.total(), counts.during.total());
    let probes = counts.during.probes;
    let message = format!(
        "{rise}; {} of {} requests of the cluster itself failed too",
        probes.errors,
        probes.requests()
    );
    Err(ConfirmedRise {
        message,
        route: Some((*name).clone()),
    })
}

fn describe_rise(subject: &str, before: Tally, during: Tally) -> String {
    let percent = |tally: Tally| error_rate::share(tally) * 100.0;
    let before = match before.requests() {
        0 => "with no requests to compare".to_owned(),
        _ => format!("against {:.0}%", percent(before)),
    };

    let errors = during.errors;
    let requests = during.requests();
    let percent_failed = percent(during);
    format!(
        "{errors} of {requests} requests to {subject} failed ({percent_failed:.0}%), {before} \
         before the release"
    )
}

/// Returns the warning about a rise of errors that only one client saw.
fn unconfirmed_warning(name: &str, counts: &RouteCounts) -> String {
    let probes = counts.during.probes;
    let result = if probes.requests() == 0 {
        "the cluster cannot request this route itself".to_owned()
    } else if error_rate::is_higher(Tally::default(), probes) {
        "the path that the cluster requests itself failed before the release too".to_owned()
    } else {
        format!(
            "only {} of {} requests of the cluster itself failed",
            probes.errors,
            probes.requests()
        )
    };

    let rise = describe_rise(name, counts.before.total(), counts.during.total());
    format!("{rise}; not rolled back, because the rise depends on one client, and {result}")
}

/// Returns the warnings about what was not observed.
fn coverage_warnings(release: &Release, summary: &Summary) -> Vec<String> {
    let list = |names: &[String]| match names.split_at_checked(MAX_NAMES) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    };

    let mut warnings = Vec::new();
    if summary.incomplete {
        let nodes = if summary.silent_nodes.is_empty() {
            "a node".into()
        } else {
            list(&summary.silent_nodes)
        };
        warnings.push(format!(
            "errors at the gateway were not observed completely: {nodes} did not answer, or \
             restarted its gateway"
        ));
    }

    let (asked, omitted) = release
        .routes
        .split_at(release.routes.len().min(MAX_ROUTES));
    let unserved: Vec<_> = asked
        .iter()
        .filter(|name| !summary.routes.contains_key(*name))
        .cloned()
        .collect();
    if !unserved.is_empty() {
        warnings.push(format!(
            "errors of {} were not observed: no gateway reports them",
            list(&unserved)
        ));
    }
    if !omitted.is_empty() {
        warnings.push(format!(
            "errors of {} were not observed: the limit is {MAX_ROUTES} routes",
            list(omitted)
        ));
    }
    warnings
}
