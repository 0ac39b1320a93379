//! Tracks the ongoing failures of one route.
//!
//! A failed request opens a [`Series`] for each [`Scope`] that it belongs to, such as its Service,
//! its endpoint and its path. The series then counts the requests in that scope. It ends when so
//! many requests succeed in a row that chance is an unlikely explanation.
//!
//! A fixed window of time would be too long for a busy route and too short for a quiet route, which
//! is why requests are counted instead. Times are seconds of a monotonic clock.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::SocketAddr;

use super::failures::{Scope, Series};
use super::redirect::{Redirect, is_redirect};
use super::{ClientId, Tally, error_rate};

/// Statuses with which programs reject a path or a hostname that they do not serve.
const REJECTIONS: [u16; 4] = [400, 403, 404, 421];
/// Number of failures from which a series is reported.
const MIN_FAILURES: u64 = 3;
/// A series ends with a run of successes that is less likely than this at its share of errors.
const END_PROBABILITY: f64 = 1e-4;
/// Number of requests at which a series without too many errors ends, so that it cannot dilute
/// later ones.
const MAX_HARMLESS_REQUESTS: u64 = 1000;
/// Maximum number of series of a Service with one kind of scope, and of loops.
const MAX_SERIES: usize = 4;
/// Maximum number of ports of Services.
const MAX_SERVICES: usize = 256;
/// Time without a failure after which a series ends.
const SERIES_SECONDS: u64 = 3600;
/// Time without a request after which a Service is forgotten.
const SERVICE_SECONDS: u64 = 24 * 3600;
/// Number of segments of a path that count.
const MAX_SEGMENTS: usize = 4;
/// Length above which a path segment is assumed to be an ID or a token.
const MAX_SEGMENT_BYTES: usize = 24;
/// Initial value of the 32-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
/// Multiplier of the 32-bit FNV-1a hash.
const FNV_PRIME: u32 = 0x0100_0193;
/// Size of the Bloom filter of paths, in words of 64 bits.
const FILTER_WORDS: usize = 64;

/// Request with the head of its response.
#[derive(Debug)]
pub struct Sample<'a> {
    /// Client that sent the request.
    pub client: ClientId,
    /// Path as the client has sent it.
    pub path: &'a str,
    /// Whether it is a GET request for the path that probes use.
    pub is_probed_path: bool,
    /// Key of the Service's port, and the endpoint that received the request; `None` if the gateway
    /// has responded.
    pub backend: Option<(&'a str, SocketAddr)>,
    /// Status of the response; 0 if there was none.
    pub status: u16,
    /// Whether its [`Outcome`](super::outcome::Outcome) is an error.
    pub is_error: bool,
    /// The response as a redirect.
    pub redirect: Option<Redirect>,
}

/// Failures of a route. Recording a success allocates only for the first request to a Service.
#[derive(Debug, Default)]
pub struct Tracker {
    /// By the key of the port.
    services: BTreeMap<String, ServiceState>,
    loops: Vec<OpenSeries>,
    /// Requests that are too large, too many or not allowed. Successes of other requests say
    /// nothing about these series, so they end only by expiring.
    refused: Vec<OpenSeries>,
    /// Last redirect, with which a loop between two URLs is detected.
    last_redirect: Option<Hop>,
    /// Bloom filter of the paths that have worked. It is allocated at the first success.
    known_paths: Vec<u64>,
}

/// Redirect of a client between two URLs, which are given as hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hop {
    client: ClientId,
    from: u64,
    to: u64,
}

#[derive(Debug, Default)]
struct ServiceState {
    last_request: u64,
    /// Time of the last response with a status that is not in [`REJECTIONS`].
    last_accepted: Option<u64>,
    series: Vec<OpenSeries>,
}

#[derive(Debug)]
struct OpenSeries {
    /// Counts so far. [`Tracker::report`] fills in the names and ages.
    series: Series,
    last_failure: u64,
    /// Number of successes since the last failure.
    success_streak: u64,
}

// === impl Tracker ===

impl Tracker {
    /// Counts a request.
    pub fn record(&mut self, now: u64, sample: &Sample<'_>) {
        let path_has_worked = self.record_path(sample);
        let count_failure = |list: &mut Vec<OpenSeries>, scope: Scope| {
            if let Some(open) = find_or_open(list, scope, now) {
                open.record_failure(now, sample, path_has_worked);
            }
        };

        // Loops and refusals belong to the route, not to a Service.
        if let Some(path) = self.detect_faulty_redirect(sample) {
            count_failure(&mut self.loops, Scope::Loop(path));
        }
        if sample.status == 413 {
            count_failure(&mut self.refused, Scope::TooLarge(pattern(sample.path)));
        } else if sample.backend.is_none() && matches!(sample.status, 403 | 429) {
            // These refusals do not depend on the path, so they share a series without a path.
            count_failure(&mut self.refused, Scope::Rejected(String::new()));
        }

        let Some((key, endpoint)) = sample.backend else {
            return;
        };
        if !self.services.contains_key(key) && self.services.len() < MAX_SERVICES {
            self.services
                .insert(key.to_owned(), ServiceState::default());
        }
        let Some(service) = self.services.get_mut(key) else {
            return;
        };
        service.last_request = now;

        if REJECTIONS.contains(&sample.status) {
            count_failure(&mut service.series, Scope::Rejected(pattern(sample.path)));
        } else {
            service.last_accepted = Some(now);
            service
                .series
                .retain(|open| !matches!(open.series.scope, Scope::Rejected(_)));
        }

        if sample.is_error {
            for scope in [
                Scope::Service,
                Scope::Endpoint(endpoint),
                Scope::Path(pattern(sample.path)),
            ] {
                count_failure(&mut service.series, scope);
            }
        } else {
            service.series.retain_mut(|open| {
                if open.covers(sample) {
                    open.record_success(sample.client)
                } else {
                    true
                }
            });
        }
    }

    /// Notes a path that works. Returns whether the path has worked, now or before.
    fn record_path(&mut self, sample: &Sample<'_>) -> bool {
        let bytes = segments(sample.path).flat_map(|segment| segment.bytes().chain([b'/']));
        let hash = bytes.fold(FNV_OFFSET_BASIS, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME)
        });
        let word = (hash >> 16) as usize % FILTER_WORDS;
        let bit = 1_u64 << (hash % 64);

        if !sample.is_error && matches!(sample.status, 200..=299 | 304) {
            self.known_paths.resize(FILTER_WORDS, 0);
            self.known_paths[word] |= bit;
        }
        self.known_paths
            .get(word)
            .is_some_and(|bits| bits & bit != 0)
    }

    /// Updates the state of redirects, and returns a path pattern if the sample is a faulty
    /// redirect.
    ///
    /// For a loop (A to A, or A to B to A), this is the path to which the redirect leads back. For
    /// a redirect to an internal address, it is the requested path.
    fn detect_faulty_redirect(&mut self, sample: &Sample<'_>) -> Option<String> {
        if !is_redirect(sample.status) {
            // The client's chain of redirects has ended, as it does after a login.
            self.last_redirect
                .take_if(|hop| hop.client == sample.client);
            self.loops.retain(|open| !open.covers(sample));
            for open in &mut self.loops {
                open.series.successes.record(sample.client);
            }
        }

        let redirect = sample.redirect.as_ref()?;
        if redirect.internal_address.is_some() {
            return Some(pattern(sample.path));
        }
        // This path no longer redirects to an internal address, so such a series ends.
        self.loops
            .retain(|open| open.series.internal_address.is_none() || !open.covers(sample));

        let hop = Hop {
            client: sample.client,
            from: redirect.from,
            to: redirect.to,
        };
        let reverse_hop = Hop {
            from: hop.to,
            to: hop.from,
            ..hop
        };
        let previous = self.last_redirect.replace(hop);
        if hop.from == hop.to || previous == Some(reverse_hop) {
            Some(pattern(&redirect.path))
        } else {
            None
        }
    }

    /// Drops expired series and Services, and frees their memory.
    pub fn compact(&mut self, now: u64) {
        self.services
            .retain(|_, service| now < service.last_request + SERVICE_SECONDS);
        if self.services.is_empty() {
            self.known_paths = Vec::new();
        }

        for service in self.services.values_mut() {
            drop_expired(&mut service.series, now);
        }
        drop_expired(&mut self.loops, now);
        drop_expired(&mut self.refused, now);
    }

    /// Returns the series that have not ended. `route` is the name of the route.
    pub fn report(&self, now: u64, route: &str) -> Vec<Series> {
        let mut report = Vec::new();
        for (key, service) in &self.services {
            for open in service.series.iter().filter(|open| open.is_reported()) {
                report.push(Series {
                    service: key.clone(),
                    accepted_age_seconds: service
                        .last_accepted
                        .map(|time| now.saturating_sub(time)),
                    ..open.to_series(now, route)
                });
            }
        }

        for open in self.loops.iter().chain(&self.refused) {
            if open.is_reported() {
                report.push(open.to_series(now, route));
            }
        }
        report
    }
}

fn drop_expired(list: &mut Vec<OpenSeries>, now: u64) {
    list.retain(|open| now < open.last_failure + SERIES_SECONDS);
    if list.is_empty() {
        list.shrink_to_fit();
    }
}

/// Returns the series with a scope, and opens it if necessary.
fn find_or_open(list: &mut Vec<OpenSeries>, scope: Scope, now: u64) -> Option<&mut OpenSeries> {
    if let Some(index) = list.iter().position(|open| open.series.scope == scope) {
        return list.get_mut(index);
    }

    // If there are too many series with this kind of scope, drop the series with the fewest
    // failures.
    let kind = discriminant(&scope);
    let same_kind = list
        .iter()
        .enumerate()
        .filter(|(_, open)| discriminant(&open.series.scope) == kind);
    if same_kind.clone().count() >= MAX_SERIES
        && let Some((index, _)) = same_kind.min_by_key(|(_, open)| open.series.errors.total())
    {
        list.remove(index);
    }

    list.push(OpenSeries {
        series: Series {
            scope,
            ..Series::default()
        },
        last_failure: now,
        success_streak: 0,
    });
    list.last_mut()
}

/// Returns the first segments of a path, with `*` for segments that can be an ID or a token, or
/// have unusual characters.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').skip(1).take(MAX_SEGMENTS).map(|segment| {
        let has_digit = segment.bytes().any(|byte| byte.is_ascii_digit());
        let is_version = segment.starts_with('v') && segment.len() <= 3;
        let is_plain = segment
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if segment.len() <= MAX_SEGMENT_BYTES && is_plain && (is_version || !has_digit) {
            segment
        } else {
            "*"
        }
    })
}

/// Returns the pattern under which a path is counted, such as `/v1/users/*` for `/v1/users/42`.
pub(super) fn pattern(path: &str) -> String {
    segments(path).flat_map(|segment| ["/", segment]).collect()
}

// === impl OpenSeries ===

impl OpenSeries {
    /// Returns the series for a report, without the fields that describe its Service.
    fn to_series(&self, now: u64, route: &str) -> Series {
        Series {
            route: route.to_owned(),
            age_seconds: now.saturating_sub(self.last_failure),
            ..self.series.clone()
        }
    }

    /// Whether a request without an error is within the scope.
    fn covers(&self, sample: &Sample<'_>) -> bool {
        match &self.series.scope {
            Scope::Service => true,
            Scope::Endpoint(address) => sample
                .backend
                .is_some_and(|(_, endpoint)| endpoint == *address),
            Scope::Path(path) | Scope::Loop(path) => {
                path.split('/').skip(1).eq(segments(sample.path))
            }
            Scope::Rejected(_) | Scope::TooLarge(_) => false,
        }
    }

    fn record_failure(&mut self, now: u64, sample: &Sample<'_>, is_known_path: bool) {
        let gap = now.saturating_sub(self.last_failure);
        self.last_failure = now;
        self.success_streak = 0;

        let series = &mut self.series;
        series.errors.record(sample.client);
        series.known_path_errors += u64::from(is_known_path || sample.is_probed_path);
        series.has_probed_path |= sample.is_probed_path;
        series.status = sample.status;
        series.endpoint = sample.backend.map(|(_, endpoint)| endpoint);
        series.internal_address = sample
            .redirect
            .as_ref()
            .and_then(|redirect| redirect.internal_address.clone());
        series.duration_seconds += gap;
        series.longest_gap_seconds = series.longest_gap_seconds.max(gap);
    }

    /// Counts a success. Returns whether the series goes on.
    fn record_success(&mut self, client: ClientId) -> bool {
        self.series.successes.record(client);
        self.success_streak += 1;

        let total = self.series.total();
        if total.requests() >= MAX_HARMLESS_REQUESTS
            && !error_rate::is_higher(Tally::default(), total)
        {
            return false;
        }

        // Compute how likely this streak is at the share of errors before it. One success of the
        // streak is included in the share, to keep the share below 1.
        let share = error_rate::share(Tally {
            successes: total.successes + 1 - self.success_streak,
            ..total
        });
        (1.0 - share).powf(self.success_streak as f64) >= END_PROBABILITY
    }

    fn is_reported(&self) -> bool {
        // After nothing but errors, the first success is probably the end. If not, the next error
        // continues the series.
        let has_recovered =
            self.success_streak > 0 && self.success_streak == self.series.successes.total();
        self.series.errors.total() >= MIN_FAILURES && !has_recovered
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn sample(pod: u8, path: &str, status: u16) -> Sample<'_> {
        Sample {
            client: IpAddr::from([192, 0, 2, 1]).into(),
            path,
            is_probed_path: path == "/",
            backend: Some(("shop/web", SocketAddr::from(([10, 0, 0, pod], 80)))),
            status,
            is_error: status >= 500,
            redirect: None,
        }
    }

    fn send(tracker: &mut Tracker, count: usize, path: &str, status: u16) {
        (0..count).for_each(|_| tracker.record(0, &sample(1, path, status)));
    }

    fn scopes(tracker: &Tracker) -> Vec<Scope> {
        tracker
            .report(0, "")
            .into_iter()
            .map(|series| series.scope)
            .collect()
    }

    #[test]
    fn outage_ends_with_a_success_and_partial_failure_with_a_run() {
        let mut tracker = Tracker::default();
        send(&mut tracker, 10, "/", 502);
        assert_eq!(scopes(&tracker).len(), 3);
        send(&mut tracker, 1, "/", 200);
        assert!(scopes(&tracker).is_empty());

        for _ in 0..50 {
            send(&mut tracker, 1, "/", 502);
            send(&mut tracker, 1, "/", 200);
            assert_eq!(scopes(&tracker).len(), 3);
        }
        send(&mut tracker, 15, "/", 200);
        assert!(tracker.services["shop/web"].series.is_empty());
    }

    #[test]
    fn one_path_and_one_pod_are_found_among_many_successes() {
        let mut tracker = Tracker::default();
        send(&mut tracker, 1, "/orders/7/pay", 200);
        for round in 0..10 {
            tracker.record(round * 60, &sample(2, &format!("/orders/{round}/pay"), 500));
            send(&mut tracker, 100, "/", 200);
        }

        let report = tracker.report(600, "");
        let [pod, path] = &report[..] else {
            panic!("{report:?}")
        };
        assert_eq!(
            pod.scope,
            Scope::Endpoint(SocketAddr::from(([10, 0, 0, 2], 80)))
        );
        assert_eq!(path.scope, Scope::Path("/orders/*/pay".into()));
        assert_eq!(
            (
                path.known_path_errors,
                path.longest_gap_seconds,
                path.age_seconds
            ),
            (10, 60, 60)
        );
    }

    #[test]
    fn scanner_leaves_little_and_any_other_status_ends_rejections() {
        let mut tracker = Tracker::default();
        send(&mut tracker, 5, "/grafana/", 404);
        for letter in 'a'..='z' {
            send(&mut tracker, 1, &format!("/{letter}.php"), 404);
        }
        assert_eq!(scopes(&tracker), [Scope::Rejected("/grafana/".into())]);
        assert_eq!(tracker.services["shop/web"].series.len(), MAX_SERIES);

        send(&mut tracker, 1, "/", 401);
        assert!(scopes(&tracker).is_empty());
        tracker.compact(SERVICE_SECONDS);
        assert!(tracker.services.is_empty());
    }

    #[test]
    fn small_requests_do_not_hide_large_ones() {
        let mut tracker = Tracker::default();
        for _ in 0..3 {
            tracker.record(
                0,
                &Sample {
                    backend: None,
                    ..sample(1, "/upload", 413)
                },
            );
            send(&mut tracker, 20, "/upload", 200);
        }
        assert_eq!(scopes(&tracker), [Scope::TooLarge("/upload".into())]);
    }

    #[test]
    fn refusals_of_the_gateway_are_one_series() {
        let mut tracker = Tracker::default();
        for path in ["/", "/a", "/b"] {
            tracker.record(
                0,
                &Sample {
                    backend: None,
                    ..sample(1, path, 429)
                },
            );
        }
        assert_eq!(scopes(&tracker), [Scope::Rejected(String::new())]);
    }

    #[test]
    fn redirects_to_an_internal_address_end_with_one_to_another() {
        let redirect = |tracker: &mut Tracker, address: Option<&str>| {
            let internal_address = address.map(str::to_owned);
            let redirect = Some(Redirect {
                from: 1,
                to: 2,
                path: "/login".into(),
                internal_address,
            });
            tracker.record(
                0,
                &Sample {
                    redirect,
                    ..sample(1, "/", 302)
                },
            );
        };

        let mut tracker = Tracker::default();
        (0..3).for_each(|_| redirect(&mut tracker, Some("localhost")));
        assert_eq!(
            tracker.report(0, "")[0].internal_address.as_deref(),
            Some("localhost")
        );
        redirect(&mut tracker, None);
        assert!(scopes(&tracker).is_empty());
    }

    #[test]
    fn two_redirects_are_a_loop_unless_the_client_arrives() {
        let there_and_back = |tracker: &mut Tracker| {
            for (from, to, path) in [(1, 2, "/login"), (2, 1, "/")] {
                let redirect = Some(Redirect {
                    from,
                    to,
                    path: path.into(),
                    internal_address: None,
                });
                tracker.record(
                    0,
                    &Sample {
                        redirect,
                        ..sample(1, "", 302)
                    },
                );
            }
        };

        let mut tracker = Tracker::default();
        for _ in 0..10 {
            there_and_back(&mut tracker);
            send(&mut tracker, 1, "/", 200);
        }
        assert!(tracker.loops.is_empty());

        (0..3).for_each(|_| there_and_back(&mut tracker));
        assert_eq!(scopes(&tracker), [Scope::Loop("/".into())]);
    }
}
