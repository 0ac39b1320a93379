//! The health endpoints `/healthz`, `/livez` and `/readyz`.
//!
//! Each endpoint runs several named *checks*. `?verbose` lists their results, `?exclude=NAME`
//! ignores a check, and a path such as `/readyz/store` reports a single check.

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

/// Returns the name of each check of an endpoint such as `readyz`, and whether the check passed.
fn endpoint_checks(health: HealthChecks, endpoint: &str) -> Vec<(&'static str, bool)> {
    let mut checks = vec![("ping", true), ("store", health.store)];
    if endpoint == "readyz" {
        checks.push(("shutdown", health.serving));
    }
    checks
}

/// Returns the text of [`METRICS_PATH`].
pub(crate) fn metrics_text(health: HealthChecks) -> String {
    let mut series = Vec::new();
    for endpoint in ["healthz", "livez", "readyz"] {
        for (name, passed) in endpoint_checks(health, endpoint) {
            let labels = Labels::new([("name", name), ("type", endpoint)]);
            series.push((labels, f64::from(passed)));
        }
    }

    let mut snapshot = Snapshot::default();
    snapshot.add("kubernetes_healthcheck", "Result of a health check", series);
    snapshot.text()
}

/// Whether the path belongs to a health check.
pub(crate) fn is_health_path(path: &str) -> bool {
    let (endpoint, _) = split_path(path);
    matches!(endpoint, "healthz" | "livez" | "readyz")
}

/// Splits a path such as `/readyz/store` into the endpoint and the check, which may be empty.
fn split_path(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    match path.split_once('/') {
        Some((endpoint, check)) => (endpoint, check.trim_end_matches('/')),
        None => (path, ""),
    }
}

/// Responds to a health check.
pub(crate) fn respond(health: HealthChecks, path: &str, query: &str) -> CoreResponse {
    let (endpoint, check) = split_path(path);
    let checks = endpoint_checks(health, endpoint);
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

    let mut excluded_checks = Vec::new();
    let mut is_verbose = false;
    for parameter in query.split('&') {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("exclude", name) => excluded_checks.push(name),
            ("verbose", _) => is_verbose = true,
            _ => {}
        }
    }

    let mut report = String::new();
    let mut is_healthy = true;
    for (name, passed) in checks {
        let line = if excluded_checks.contains(&name) {
            format!("[+]{name} excluded: ok\n")
        } else if passed {
            format!("[+]{name} ok\n")
        } else {
            is_healthy = false;
            format!("[-]{name} failed: reason withheld\n")
        };
        report.push_str(&line);
    }

    if !is_healthy {
        let text = format!("{report}{endpoint} check failed\n");
        CoreResponse::text(StatusCode::INTERNAL_SERVER_ERROR, text)
    } else if is_verbose {
        CoreResponse::text(StatusCode::OK, format!("{report}{endpoint} check passed\n"))
    } else {
        CoreResponse::text(StatusCode::OK, "ok")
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
                "[+]ping ok\n[-]store failed: reason withheld\n\
                 [-]shutdown failed: reason withheld\nreadyz check failed\n",
            ),
        );
    }
}
