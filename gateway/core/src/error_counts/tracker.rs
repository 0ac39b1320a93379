//! Follows the failures of one route, each from its first request until successes show that it has ended.
//!
//! A window of time would be too long for a busy route and too short for a quiet one, so requests are counted instead.
//! Times are seconds of a monotonic clock.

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
/// Number of requests at which a series without too many errors ends, so that it cannot dilute later ones.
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
/// Size of the Bloom filter of paths, in words of 64 bits.
const FILTER_WORDS: usize = 64;

/// Request with the head of its response.
#[derive(Debug)]
pub struct Sample<'a> {
    /// Its sender.
    pub client: ClientId,
    /// Path as the client has sent it.
    pub path: &'a str,
    /// Whether it is a GET request for the path that probes use.
    pub is_probed_path: bool,
    /// Key of the Service's port, and the endpoint that has got the request; `None` if the gateway has responded.
    pub backend: Option<(&'a str, SocketAddr)>,
    /// Status of the response; 0 if there was none.
    pub status: u16,
    /// Whether its [`Outcome`](super::outcome::Outcome) is an error.
    pub is_error: bool,
    /// The response as a redirect.
    pub redirect: Option<Redirect>,
}

/// Failures of a route. Recording a success allocates only for the first one of a Service.
#[derive(Debug, Default)]
pub struct Tracker {
    /// By the key of the port.
    services: BTreeMap<String, ServiceState>,
    loops: Vec<OpenSeries>,
    /// Requests that are too large, too many or not allowed. Others succeed meanwhile, so only time ends these.
    refused: Vec<OpenSeries>,
    /// Client and URLs of the last redirect.
    last_redirect: Option<(ClientId, u64, u64)>,
    /// Bloom filter of the paths that have worked. Empty until there is one.
    known_paths: Vec<u64>,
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
    /// Without its names and ages, which a report adds.
    series: Series,
    last_failure: u64,
    /// Number of successes since then.
    run: u64,
}

// === impl Tracker ===

impl Tracker {
    /// Counts a request.
    pub fn record(&mut self, now: u64, sample: &Sample<'_>) {
        let is_known = self.record_path(sample);
        let fail = |all: &mut Vec<OpenSeries>, scope: Scope| {
            if let Some(open) = find_or_open(all, scope, now) {
                open.record_failure(now, sample, is_known);
            }
        };
        if let Some(path) = self.follow_redirects(sample) {
            fail(&mut self.loops, Scope::Loop(path));
        }
        if sample.status == 413 {
            fail(&mut self.refused, Scope::TooLarge(pattern(sample.path)));
        } else if sample.backend.is_none() && matches!(sample.status, 403 | 429) {
            fail(&mut self.refused, Scope::Rejected(String::new()));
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
            fail(&mut service.series, Scope::Rejected(pattern(sample.path)));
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
                fail(&mut service.series, scope);
            }
        } else {
            service
                .series
                .retain_mut(|open| !open.covers(sample) || open.record_success(sample.client));
        }
    }

    /// Notes a path that works. Returns whether the path has worked, now or before.
    fn record_path(&mut self, sample: &Sample<'_>) -> bool {
        // FNV-1a.
        let bytes = segments(sample.path).flat_map(|segment| segment.bytes().chain([b'/']));
        let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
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

    /// Returns the pattern of the path to which a redirect leads back: directly, or with the client's previous one.
    /// For a redirect to an internal address, it is that of the request.
    fn follow_redirects(&mut self, sample: &Sample<'_>) -> Option<String> {
        if !is_redirect(sample.status) {
            // The client has arrived, as after a login.
            self.last_redirect.take_if(|last| last.0 == sample.client);
            self.loops.retain(|open| !open.covers(sample));
            for open in &mut self.loops {
                open.series.successes.record(sample.client);
            }
        }

        let redirect = sample.redirect.as_ref()?;
        if redirect.internal_address.is_some() {
            return Some(pattern(sample.path));
        }
        self.loops
            .retain(|open| open.series.internal_address.is_none() || !open.covers(sample));

        let previous = self
            .last_redirect
            .replace((sample.client, redirect.from, redirect.to));
        let is_loop = redirect.from == redirect.to
            || previous == Some((sample.client, redirect.to, redirect.from));
        is_loop.then(|| pattern(&redirect.path))
    }

    /// Drops what is old. A route without requests in the last day has no memory afterwards.
    pub fn compact(&mut self, now: u64) {
        self.services
            .retain(|_, service| now < service.last_request + SERVICE_SECONDS);
        if self.services.is_empty() {
            self.known_paths = Vec::new();
        }

        let of_services = self
            .services
            .values_mut()
            .map(|service| &mut service.series);
        for all in of_services.chain([&mut self.loops, &mut self.refused]) {
            all.retain(|open| now < open.last_failure + SERIES_SECONDS);
            if all.is_empty() {
                all.shrink_to_fit();
            }
        }
    }

    /// Returns the series that have not ended. `route` is the name of the route.
    pub fn report(&self, now: u64, route: &str) -> Vec<Series> {
        let services = self
            .services
            .iter()
            .map(|(key, it)| (key.as_str(), it.last_accepted, &it.series));
        let mut report = Vec::new();
        for (service, last_accepted, all) in
            services.chain([("", None, &self.loops), ("", None, &self.refused)])
        {
            report.extend(
                all.iter()
                    .filter(|open| open.is_reported())
                    .map(|open| Series {
                        route: route.to_owned(),
                        service: service.to_owned(),
                        age_seconds: now.saturating_sub(open.last_failure),
                        accepted_age_seconds: last_accepted.map(|time| now.saturating_sub(time)),
                        ..open.series.clone()
                    }),
            );
        }
        report
    }
}

/// Returns the series with a scope. A new one can replace that of its kind with the fewest failures.
fn find_or_open(all: &mut Vec<OpenSeries>, scope: Scope, now: u64) -> Option<&mut OpenSeries> {
    if let Some(index) = all.iter().position(|open| open.series.scope == scope) {
        return all.get_mut(index);
    }

    let kind = discriminant(&scope);
    let similar = all
        .iter()
        .enumerate()
        .filter(|(_, open)| discriminant(&open.series.scope) == kind);
    let is_full = similar.clone().count() >= MAX_SERIES;
    let smallest = similar
        .min_by_key(|(_, open)| open.series.errors.total())
        .map(|(index, _)| index);
    if let Some(index) = smallest.filter(|_| is_full) {
        all.remove(index);
    }

    all.push(OpenSeries {
        series: Series {
            scope,
            ..Series::default()
        },
        last_failure: now,
        run: 0,
    });
    all.last_mut()
}

/// Returns the first segments of a path, with `*` for those that can be an ID or a token, or have unusual characters.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').skip(1).take(MAX_SEGMENTS).map(|segment| {
        let has_digit = segment.bytes().any(|byte| byte.is_ascii_digit());
        let is_version = segment.starts_with('v') && segment.len() <= 3;
        let is_plain = segment
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if segment.len() <= 24 && is_plain && (is_version || !has_digit) {
            segment
        } else {
            "*"
        }
    })
}

pub(super) fn pattern(path: &str) -> String {
    segments(path).flat_map(|segment| ["/", segment]).collect()
}

// === impl OpenSeries ===

impl OpenSeries {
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
        self.run = 0;

        let series = &mut self.series;
        series.errors.record(sample.client);
        series.known_path_errors += u64::from(is_known_path || sample.is_probed_path);
        series.has_probed_path |= sample.is_probed_path;
        series.status = sample.status;
        series.endpoint = sample.backend.map(|(_, endpoint)| endpoint);
        series.internal_address = sample
            .redirect
            .as_ref()
            .and_then(|it| it.internal_address.clone());
        series.duration_seconds += gap;
        series.longest_gap_seconds = series.longest_gap_seconds.max(gap);
    }

    /// Counts a success. Returns whether the series goes on.
    fn record_success(&mut self, client: ClientId) -> bool {
        self.series.successes.record(client);
        self.run += 1;

        let total = self.series.total();
        if total.requests() >= MAX_HARMLESS_REQUESTS
            && !error_rate::is_higher(Tally::default(), total)
        {
            return false;
        }
        // The share before the run, with one of its successes, so that it is less than 1.
        let share = error_rate::share(Tally {
            successes: total.successes + 1 - self.run,
            ..total
        });
        (1.0 - share).powf(self.run as f64) >= END_PROBABILITY
    }

    fn is_reported(&self) -> bool {
        // After nothing but errors, the first success is probably the end. If not, the next error continues the series.
        let has_recovered = self.run > 0 && self.run == self.series.successes.total();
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
