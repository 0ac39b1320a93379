//! `/healthz`, `/livez` and `/readyz`, with `?verbose`, `?exclude=` and a path per check.

use std::fmt::Write as _;

use apiserver_core::Response as CoreResponse;
use http::StatusCode;
use metrics::{Labels, Snapshot};

/// Results of the health checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HealthChecks {
    /// The store responds.
    pub(crate) store: bool,
    /// The server is not stopping.
    pub(crate) serving: bool,
}

/// Path of the health checks as metrics (KEP-3466).
pub(crate) const METRICS_PATH: &str = "/metrics/slis";

/// Returns names and results of the checks of `healthz`, `livez` or `readyz`.
fn checks_of(health: HealthChecks, root: &str) -> Vec<(&'static str, bool)> {
    let mut checks = vec![("ping", true), ("store", health.store)];
    if root == "readyz" {
        checks.push(("shutdown", health.serving));
    }
    checks
}

/// Returns the text of [`METRICS_PATH`].
pub(crate) fn metrics_text(health: HealthChecks) -> String {
    let series = ["healthz", "livez", "readyz"].into_iter().flat_map(|root| {
        let checks = checks_of(health, root).into_iter();
        checks.map(move |(name, good)| {
            (
                Labels::new([("name", name), ("type", root)]),
                f64::from(good),
            )
        })
    });
    let mut snapshot = Snapshot::default();
    snapshot.add("kubernetes_healthcheck", "Result of a health check", series);
    snapshot.text()
}

/// Whether the path belongs to a health check.
pub(crate) fn is_health(path: &str) -> bool {
    let root = path
        .trim_start_matches('/')
        .split('/')
        .next()
        .unwrap_or_default();
    matches!(root, "healthz" | "livez" | "readyz")
}

/// Responds to a health check.
pub(crate) fn respond(health: HealthChecks, path: &str, query: &str) -> CoreResponse {
    let (root, check) = match path.trim_start_matches('/').split_once('/') {
        Some((root, check)) => (root, check.trim_end_matches('/')),
        None => (path.trim_start_matches('/'), ""),
    };
    let checks = checks_of(health, root);
    if !check.is_empty() {
        return match checks.into_iter().find(|(name, _)| *name == check) {
            Some((_, true)) => CoreResponse::text(StatusCode::OK, "ok"),
            Some((name, false)) => CoreResponse::text(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("internal server error: {name} check failed\n"),
            ),
            None => CoreResponse::text(StatusCode::NOT_FOUND, "404 page not found\n"),
        };
    }
    let parameters = || {
        query
            .split('&')
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    };
    let excluded = |name: &str| parameters().any(|(key, value)| key == "exclude" && value == name);
    let verbose = parameters().any(|(key, _)| key == "verbose");

    let mut text = String::new();
    let mut healthy = true;
    for (name, good) in checks {
        // Writing into a String cannot fail.
        let _ = match (excluded(name), good) {
            (true, _) => writeln!(text, "[+]{name} excluded: ok"),
            (false, true) => writeln!(text, "[+]{name} ok"),
            (false, false) => {
                healthy = false;
                writeln!(text, "[-]{name} failed: reason withheld")
            }
        };
    }
    match (healthy, verbose) {
        (true, false) => CoreResponse::text(StatusCode::OK, "ok"),
        (true, true) => CoreResponse::text(StatusCode::OK, format!("{text}{root} check passed\n")),
        (false, _) => CoreResponse::text(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{text}{root} check failed\n"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(health: HealthChecks, path: &str, query: &str, expected: (u16, &str)) {
        let response = respond(health, path, query);
        let body = response.body.to_bytes();
        assert_eq!(
            (
                response.status.as_u16(),
                std::str::from_utf8(&body).expect("text")
            ),
            expected
        );
    }

    #[test]
    fn metrics_have_the_result_of_each_check() {
        let text = metrics_text(HealthChecks {
            store: false,
            serving: true,
        });
        let value =
            |labels: &str| metrics::value_of(&text, &format!("kubernetes_healthcheck{{{labels}}}"));
        assert_eq!(value(r#"name="store",type="livez""#), Some(0.0), "{text}");
        assert_eq!(
            value(r#"name="shutdown",type="readyz""#),
            Some(1.0),
            "{text}"
        );
    }

    #[test]
    fn responses_have_the_format_of_kube_apiserver() {
        let good = HealthChecks {
            store: true,
            serving: true,
        };
        let bad = HealthChecks {
            store: false,
            serving: false,
        };
        check(good, "/readyz", "", (200, "ok"));
        check(
            good,
            "/livez",
            "verbose",
            (200, "[+]ping ok\n[+]store ok\nlivez check passed\n"),
        );
        check(good, "/readyz/ping", "", (200, "ok"));
        check(good, "/readyz/nonsense", "", (404, "404 page not found\n"));
        check(bad, "/livez", "exclude=store", (200, "ok"));
        check(
            bad,
            "/readyz",
            "verbose=true",
            (
                500,
                "[+]ping ok\n[-]store failed: reason withheld\n[-]shutdown failed: reason withheld\nreadyz check failed\n",
            ),
        );
    }
}
