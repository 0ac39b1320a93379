//! Metrics of the DNS server, with the names, labels and buckets of CoreDNS in its usual
//! configuration for Kubernetes.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::RecordType;
use metrics::{Counter, Counters, Histogram, Histograms, Labels, SeriesCache, exponential_buckets};

const SIZE_BUCKETS: [f64; 14] = [
    0.0, 100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 8291.0, 16e3, 32e3, 48e3, 64e3,
];

/// Names of the response codes 0 to 5 (RFC 1035, section 4.1.1).
const RESPONSE_CODES: [&str; 6] = [
    "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED",
];

static METRICS: LazyLock<DnsMetrics> = LazyLock::new(|| DnsMetrics {
    requests: metrics::register("coredns_dns_requests_total", "Queries by protocol and type"),
    responses: metrics::register("coredns_dns_responses_total", "Responses by response code"),
    durations: metrics::register_histograms(
        "coredns_dns_request_duration_seconds",
        "Time to resolve a query",
        exponential_buckets(0.00025, 2.0, 16),
    ),
    sizes: metrics::register_histograms(
        "coredns_dns_request_size_bytes",
        "Size of a query",
        SIZE_BUCKETS,
    ),
    series: SeriesCache::default(),
    forward_requests: metrics::register(
        "coredns_forward_requests_total",
        "Queries to upstream servers",
    ),
    forward_responses: metrics::register(
        "coredns_forward_responses_total",
        "Responses of upstream servers",
    ),
    forward_durations: metrics::register_histograms(
        "coredns_proxy_request_duration_seconds",
        "Time until the response of an upstream server",
        exponential_buckets(0.00025, 2.0, 16),
    ),
    forward_series: SeriesCache::default(),
    cache_hits: metrics::register(
        "coredns_cache_hits_total",
        "Queries that the cache has answered",
    ),
    cache_misses: metrics::register(
        "coredns_cache_misses_total",
        "Queries for names outside the cluster that were not cached",
    ),
    rejections: metrics::register(
        "coredns_forward_max_concurrent_rejects_total",
        "Queries refused because too many were in flight",
    ),
});

struct DnsMetrics {
    requests: Counters,
    responses: Counters,
    durations: Histograms,
    sizes: Histograms,
    series: SeriesCache<Query, QuerySeries>,
    forward_requests: Counters,
    forward_responses: Counters,
    forward_durations: Histograms,
    /// By server and response code.
    forward_series: SeriesCache<(SocketAddr, Option<&'static str>), ForwardSeries>,
    cache_hits: Counter,
    cache_misses: Counter,
    rejections: Counter,
}

/// Query that was resolved.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Query {
    pub(super) is_udp: bool,
    /// Requested type; `None` if the query is malformed.
    pub(super) kind: Option<RecordType>,
    pub(super) code: ResponseCode,
    pub(super) forwarded: bool,
}

struct QuerySeries {
    requests: Counter,
    responses: Counter,
    duration: Histogram,
    size: Histogram,
}

struct ForwardSeries {
    requests: Counter,
    /// Number and durations of the responses, if the server has responded.
    responses: Option<(Counter, Histogram)>,
}

impl Query {
    /// Records the query, with its size in bytes.
    pub(super) fn record(self, size: usize, duration: Duration) {
        METRICS
            .series
            .record(self.with_bounded_labels(), Query::series, |series| {
                series.requests.inc();
                series.responses.inc();
                series.duration.observe(duration.as_secs_f64());
                series.size.observe(size as f64);
            });
    }

    /// Merges rare types and codes into `other`. Clients and upstream servers choose these values,
    /// and could otherwise create many series.
    fn with_bounded_labels(self) -> Query {
        let kind = self.kind.filter(|kind| has_own_series(*kind));
        let code = if code_name(self.code) == "other" {
            ResponseCode::Unknown(u16::MAX)
        } else {
            self.code
        };
        Query { kind, code, ..self }
    }

    fn series(&self) -> QuerySeries {
        let server_labels = Labels::new([("server", "dns://:53"), ("view", ""), ("zone", ".")]);
        let protocol_labels = server_labels.with("proto", if self.is_udp { "udp" } else { "tcp" });
        // Family 1 is IPv4, on which the server listens.
        let requests = protocol_labels
            .with("family", "1")
            .with("type", self.kind.map_or("other", Into::into));
        let plugin = if self.forwarded {
            "forward"
        } else {
            "kubernetes"
        };
        let responses = server_labels
            .with("plugin", plugin)
            .with("rcode", code_name(self.code));

        QuerySeries {
            requests: METRICS.requests.get_or_create_owned(&requests),
            responses: METRICS.responses.get_or_create_owned(&responses),
            duration: METRICS.durations.get_or_create_owned(&server_labels),
            size: METRICS.sizes.get_or_create_owned(&protocol_labels),
        }
    }
}

impl ForwardSeries {
    fn new((server, code): &(SocketAddr, Option<&str>)) -> Self {
        let server_labels = Labels::new([("to", &server.to_string())]);
        let responses = code.map(|code| {
            let labels = server_labels.with("rcode", code);
            let duration = METRICS
                .forward_durations
                .get_or_create_owned(&labels.with("proxy_name", "forward"));
            (
                METRICS.forward_responses.get_or_create_owned(&labels),
                duration,
            )
        });
        ForwardSeries {
            requests: METRICS.forward_requests.get_or_create_owned(&server_labels),
            responses,
        }
    }
}

/// Records a query to an upstream server. `code` is `None` if there was no response.
pub(super) fn record_forward(server: SocketAddr, code: Option<ResponseCode>, duration: Duration) {
    let key = (server, code.map(code_name));
    METRICS
        .forward_series
        .record(key, ForwardSeries::new, |series| {
            series.requests.inc();
            if let Some((responses, durations)) = &series.responses {
                responses.inc();
                durations.observe(duration.as_secs_f64());
            }
        });
}

/// Records whether the cache had a response.
pub(super) fn record_cache_lookup(is_hit: bool) {
    let counter = if is_hit {
        &METRICS.cache_hits
    } else {
        &METRICS.cache_misses
    };
    counter.inc();
}

/// Records a query that exceeded the concurrency limit.
pub(super) fn record_rejection() {
    METRICS.rejections.inc();
}

fn has_own_series(kind: RecordType) -> bool {
    use RecordType::{A, AAAA, ANY, CNAME, HTTPS, MX, NS, PTR, SOA, SRV, TXT};
    matches!(
        kind,
        A | AAAA | ANY | CNAME | HTTPS | MX | NS | PTR | SOA | SRV | TXT
    )
}

fn code_name(code: ResponseCode) -> &'static str {
    RESPONSE_CODES
        .get(usize::from(u16::from(code)))
        .copied()
        .unwrap_or("other")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_types_and_codes_share_a_series() {
        let queries = [(28, 3), (4711, 9), (4712, 10)].map(|(kind, code)| {
            let kind = Some(RecordType::from(kind));
            let code = ResponseCode::from_low(code);
            Query {
                is_udp: true,
                kind,
                code,
                forwarded: false,
            }
        });
        let [common, rare, other_rare] = queries.map(Query::with_bounded_labels);
        assert!(common == queries[0] && rare == other_rare);
        for query in queries {
            query.record(40, Duration::ZERO);
        }
        let text = metrics::text();
        for (name, labels, count) in [
            (
                "requests_total",
                r#"proto="udp",family="1",type="AAAA""#,
                1.0,
            ),
            (
                "requests_total",
                r#"proto="udp",family="1",type="other""#,
                2.0,
            ),
            (
                "responses_total",
                r#"plugin="kubernetes",rcode="NXDOMAIN""#,
                1.0,
            ),
            (
                "responses_total",
                r#"plugin="kubernetes",rcode="other""#,
                2.0,
            ),
            ("request_size_bytes_sum", r#"proto="udp""#, 120.0),
        ] {
            let series =
                format!(r#"coredns_dns_{name}{{server="dns://:53",view="",zone=".",{labels}}}"#);
            // The tests of the DNS server in this process add to the same series.
            assert!(
                metrics::value_of(&text, &series) >= Some(count),
                "{series} in {text}"
            );
        }
    }

    #[test]
    fn upstream_server_without_response_has_only_a_request() {
        for code in [None, Some(ResponseCode::NoError)] {
            record_forward(([192, 0, 2, 1], 53).into(), code, Duration::ZERO);
        }
        let value = |series| metrics::value_of(&metrics::text(), series);
        assert_eq!(
            value(r#"coredns_forward_requests_total{to="192.0.2.1:53"}"#),
            Some(2.0)
        );
        assert_eq!(
            value(r#"coredns_forward_responses_total{to="192.0.2.1:53",rcode="NOERROR"}"#),
            Some(1.0)
        );
    }
}
