//! Metrics of requests to the API server, with the names of client-go.

use std::sync::LazyLock;
use std::time::Instant;

use http::uri::Authority;
use http::{Method, StatusCode};
use metrics::{Counter, Counters, Histogram, Histograms, Labels, SeriesCache};

const BUCKETS: [f64; 12] = [
    0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0,
];

static METRICS: LazyLock<RequestMetrics> = LazyLock::new(|| RequestMetrics {
    requests: metrics::register("rest_client_requests_total", "Requests to the API server"),
    durations: metrics::register_histograms(
        "rest_client_request_duration_seconds",
        "Time until the response headers",
        BUCKETS,
    ),
    series: SeriesCache::default(),
});

/// Status, method and server of a request.
type Key = (Option<StatusCode>, Method, Option<Authority>);

struct RequestMetrics {
    requests: Counters,
    durations: Histograms,
    series: SeriesCache<Key, (Counter, Histogram)>,
}

/// Records a request that has ended. `server` is `None` within the process, `status` if there was no response.
pub(crate) fn record(
    method: &Method,
    server: Option<&Authority>,
    status: Option<StatusCode>,
    start: Instant,
) {
    let create = |(status, method, server): &Key| {
        let code = status.as_ref().map_or("<error>", StatusCode::as_str);
        // The authority can begin with credentials.
        let host = server
            .as_ref()
            .and_then(|server| server.as_str().rsplit('@').next())
            .unwrap_or("in-process");
        let requests = Labels::new([("code", code), ("host", host), ("method", method.as_str())]);
        let durations = Labels::new([("host", host), ("verb", method.as_str())]);
        (
            METRICS.requests.get_or_create_owned(&requests),
            METRICS.durations.get_or_create_owned(&durations),
        )
    };
    METRICS.series.record(
        (status, method.clone(), server.cloned()),
        create,
        |(requests, duration)| {
            requests.inc();
            duration.observe(start.elapsed().as_secs_f64());
        },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_code_host_and_method() {
        let server = Authority::from_static("user:secret@server.test:6443");
        for status in [Some(StatusCode::OK), None, Some(StatusCode::OK)] {
            record(&Method::PUT, Some(&server), status, Instant::now());
        }
        let text = metrics::text();
        for (series, count) in [
            (
                r#"rest_client_requests_total{code="200",host="server.test:6443",method="PUT"}"#,
                2.0,
            ),
            (
                r#"rest_client_requests_total{code="<error>",host="server.test:6443",method="PUT"}"#,
                1.0,
            ),
            (
                r#"rest_client_request_duration_seconds_count{host="server.test:6443",verb="PUT"}"#,
                3.0,
            ),
        ] {
            assert_eq!(
                metrics::value_of(&text, series),
                Some(count),
                "{series} in {text}"
            );
        }
    }
}
