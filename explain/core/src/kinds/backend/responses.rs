//! What clients get from a route: server errors, nothing but rejections, refused uploads, or a redirect loop.
//!
//! What a scanner or one client can cause is at most a notice, because a broken route sends an alert.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::json::fields::items;
use api_typed::load_balancer::is_load_balancer;
use api_typed::object::Object as _;
use api_typed::pod::{addresses, ready_since};
use controller_core::network_rules::managed_selector;
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict};
use gateway_core::error_counts::error_rate::Rise;
use gateway_core::error_counts::failures::{Scope, Series, service_name};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use super::Backend;
use crate::kinds::pod::duration;
use crate::kinds::{compose, pod, service};
use crate::write_request::value_at;
use crate::{Context, Unreadable};

/// Minimum time after the last failure for which a route stays broken. One burst of errors is too short for an alert.
const MIN_BROKEN_SECONDS: u64 = 60;
/// Minimum time after the last failure for which it has a notice.
const MIN_NOTICE_SECONDS: u64 = 600;
/// Number of rejected requests for one path from which they are a notice.
const MIN_REJECTED: u64 = 5;
/// Number of rejected or redirected requests for the start page from which they can be an outage.
const MIN_VISITS: u64 = 20;
/// Maximum average time between rejected ones. Scanners alone ask less often.
const VISIT_SECONDS: u64 = 30;
/// Time after a change for which previous pods and routes may still respond.
const ROLLOUT_SECONDS: u64 = 60;
/// Parts of the errors with which web servers respond with 403, because they lack an index or may not read their files.
const UNSERVED_FILES: [&str; 3] = [
    "directory index of",
    "no matching directoryindex",
    "permission denied",
];

/// Returns the finding that the responses of a backend are errors, or nothing but rejections.
pub(super) fn problem(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    service: &Service,
    targets: &[(Arc<Pod>, u16)],
) -> Result<Option<Finding>, Unreadable> {
    let name = format!("{}/{}", backend.service.namespace, backend.service.name);
    let mut all = cx.failure_series(backend.owner);
    all.retain(|series| service_name(&series.service) == name);
    if all.is_empty() {
        return Ok(None);
    }

    // Failures end with the pod that has had them. A Service without a selector has no pods.
    let (pods, _) = service::ready_pods(cx, service)?;
    let pod_of = |series: &Series| {
        let endpoint = series
            .endpoint
            .filter(|endpoint| targets.iter().any(|(_, port)| *port == endpoint.port()))?;
        let was_ready = |pod: &Pod| {
            ready_seconds(cx, pod).is_none_or(|seconds| series.age_seconds <= seconds + 1)
        };
        pods.iter()
            .find(|pod| has_address(pod, endpoint) && was_ready(pod))
            .cloned()
    };
    all.retain(|series| managed_selector(service).is_none() || pod_of(series).is_some());
    let all = add_up(all);

    // Of equally bad series, one without successes says most. Otherwise the one with the widest scope does.
    let failing = all
        .iter()
        .rev()
        .filter_map(|series| Some((error_verdict(series)?, series)));
    let worst = failing.max_by_key(|(verdict, series)| (*verdict, series.successes.total() == 0));
    if let Some((verdict, series)) = worst {
        return Ok(Some(server_errors(
            cx,
            backend,
            verdict,
            series,
            pod_of(series).as_deref(),
        )));
    }

    let rejections = all
        .iter()
        .filter(|series| matches!(series.scope, Scope::Rejected(_)));
    match rejections.max_by_key(|series| series.errors.total()) {
        Some(series) => rejected(cx, backend, series, pod_of(series).as_deref()),
        None => Ok(None),
    }
}

/// Returns the finding that an Ingress or route redirects clients in a loop, or to an address that they do not reach.
pub fn redirect_loop(cx: &Context<'_>, owner: &ObjectId) -> Option<Finding> {
    let mut all = cx.failure_series(owner);
    all.retain(|series| matches!(series.scope, Scope::Loop(_)));
    let all = add_up(all);

    let loops = all.iter().filter_map(|series| {
        if let Some(address) = &series.internal_address {
            let is_common = series.has_probed_path && series.errors.clients().count() > 1;
            let verdict = current_verdict(series, is_common)?;
            if !is_unreachable(cx, owner, address) {
                return None;
            }
            return Some((verdict, series));
        }
        let is_common = series.errors.clients().count() > 1 && is_for_known_paths(series);
        // A client can fake a loop with X-Forwarded-Proto. A browser follows a real one about 20 times.
        let is_followed = series.errors.total() >= MIN_VISITS;
        let is_broken =
            is_common || is_followed && (series.has_probed_path || series.successes.total() == 0);
        Some((current_verdict(series, is_broken)?, series))
    });
    let (verdict, series) =
        loops.max_by_key(|(verdict, series)| (*verdict, series.errors.total()))?;
    if let Some(address) = &series.internal_address {
        return Some(internal_redirect(cx, owner, verdict, series, address));
    }

    let (sender, advice) = if series.endpoint.is_some() {
        (
            "a backend",
            "make the program trust the header X-Forwarded-Proto, and check its public URL",
        )
    } else {
        (
            "the gateway",
            "check the redirects of the route against those of the program",
        )
    };
    let message = format!(
        "has a redirect loop: {} requests{} were redirected back to their own URL",
        series.errors.total(),
        for_path(cx, owner, series)
    );
    let behind_proxy = "if a proxy in front of the gateway terminates TLS, let it connect with HTTPS, or name it in \
                        --gateway-forwarded-headers-from";
    let finding = Finding::new(verdict, "RedirectLoop", owner.clone(), message).evidence(format!(
        "{sender} sent the last redirect {} ago",
        duration(series.age_seconds)
    ));
    if series.endpoint.is_none()
        && annotation(cx, owner, "/force-ssl-redirect").as_deref() == Some("true")
    {
        let evidence =
            "force-ssl-redirect redirects each request that arrives over HTTP, also from a proxy";
        let finding = finding
            .field("metadata.annotations")
            .evidence(evidence)
            .advice(behind_proxy);
        return Some(finding.advice("remove the annotation force-ssl-redirect"));
    }

    let finding = finding.advice(advice);
    let rewrite = "if the route rewrites the path, stop that: the program may add the prefix that the route removes";
    let has_prefix = series.endpoint.is_some() && series.scope != Scope::Loop("/".to_owned());
    let finding = if has_prefix {
        finding.advice(rewrite)
    } else {
        finding
    };
    Some(finding.advice(behind_proxy))
}

/// Returns the value of the annotation of an Ingress whose key has this end.
fn annotation(cx: &Context<'_>, owner: &ObjectId, end: &str) -> Option<String> {
    let ingress = cx.find::<Ingress>(owner)?;
    let (_, value) = ingress
        .metadata
        .annotations
        .iter()
        .flatten()
        .find(|(key, _)| key.ends_with(end))?;
    Some(value.clone())
}

/// Whether an address that looks internal is: a host of a LAN has no domain either, and a port can be published.
fn is_unreachable(cx: &Context<'_>, owner: &ObjectId, address: &str) -> bool {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    if host.ends_with("localhost") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return true;
    }

    // The answer names a permission that is missing.
    let Ok(services) = cx.list::<Service>(&owner.namespace) else {
        return false;
    };
    if !host.contains('.') {
        return services.iter().any(|service| service.name() == host);
    }
    let mut published = services
        .iter()
        .filter(|service| is_load_balancer(service))
        .flat_map(|balancer| service::ports(balancer));
    published.all(|service_port| service_port.port.to_string() != port)
}

fn internal_redirect(
    cx: &Context<'_>,
    owner: &ObjectId,
    verdict: Verdict,
    series: &Series,
    address: &str,
) -> Finding {
    let message = format!(
        "has redirected {} requests{} to {address}, which its clients cannot reach",
        series.errors.total(),
        for_path(cx, owner, series)
    );
    let advice = "set the public URL of the program, or let it use the headers Host and X-Forwarded-Proto without its own port";

    // The answer names a permission that is missing.
    let mut pods = cx.list::<Pod>(&owner.namespace).into_iter().flatten();
    let pod = pods.find(|pod| {
        series
            .endpoint
            .is_some_and(|endpoint| has_address(pod, endpoint))
    });
    let cause = pod.and_then(|pod| compose::variable_with_url(cx, &pod, address));
    Finding::new(
        verdict,
        "RedirectsToInternalAddress",
        owner.clone(),
        message,
    )
    .advice(advice)
    .because(cause.map(|cause| Finding { verdict, ..cause }))
}

/// Returns the notice that requests to an Ingress or route get status 413, unless it has changed since.
pub fn too_large(cx: &Context<'_>, owner: &ObjectId) -> Option<Finding> {
    let mut all = cx.failure_series(owner);
    all.retain(|series| {
        matches!(series.scope, Scope::TooLarge(_)) && current_verdict(series, false).is_some()
    });
    let series = add_up(all)
        .into_iter()
        .max_by_key(|series| series.errors.total())?;
    let Ok(Some(object)) = cx.get_json(owner) else {
        return None;
    };
    if unchanged_seconds(cx, &object).is_some_and(|seconds| seconds < series.age_seconds) {
        return None;
    }

    let message = format!(
        "has refused {} requests{} as too large (status 413), last {} ago",
        series.errors.total(),
        for_path(cx, owner, &series),
        duration(series.age_seconds)
    );
    let finding = Finding::notice("RequestsTooLarge", owner.clone(), message);
    if series.endpoint.is_some() {
        let advice = "raise the limit of the program, such as client_max_body_size of nginx";
        return Some(
            finding
                .evidence("these responses are those of the backend")
                .advice(advice),
        );
    }
    let advice = "raise the limit with the annotation orlop.dev/max-body-size, or with proxy-body-size in the class \
                  nginx, where it is 1m by default";
    let finding = finding
        .field("metadata.annotations")
        .evidence("the gateway has refused them");
    Some(finding.advice(advice))
}

/// Returns the notice that a route refuses requests because of their client or their rate.
pub fn refusals(cx: &Context<'_>, owner: &ObjectId) -> Option<Finding> {
    let mut all = cx.failure_series(owner);
    all.retain(|series| {
        series.scope == Scope::Rejected(String::new()) && series.service.is_empty()
    });
    let series = add_up(all)
        .pop()
        .filter(|series| current_verdict(series, false).is_some())?;

    let message = format!(
        "has refused {} requests, the last one with status {} {} ago",
        series.errors.total(),
        series.status,
        duration(series.age_seconds)
    );
    let setting = if series.status == 429 {
        "raise the rate limit"
    } else {
        "add their addresses to the allow list"
    };
    let advice = format!(
        "if they are from your visitors, {setting}; all clients of a proxy have its address, unless --gateway-forwarded-headers-from names it"
    );
    Some(Finding::notice("RequestsRefused", owner.clone(), message).advice(advice))
}

/// Returns one series for each scope, with the requests of all gateways. The widest scope is first.
fn add_up(all: Vec<&Series>) -> Vec<Series> {
    let mut sums: BTreeMap<&Scope, Series> = BTreeMap::new();
    for series in all {
        sums.entry(&series.scope)
            .and_modify(|sum| sum.add(series))
            .or_insert_with(|| series.clone());
    }
    sums.into_values().collect()
}

/// Returns the verdict about server errors; `None` if they are too few, or too long ago.
fn error_verdict(series: &Series) -> Option<Verdict> {
    if matches!(
        series.scope,
        Scope::Rejected(_) | Scope::TooLarge(_) | Scope::Loop(_)
    ) {
        return None;
    }

    // No request provokes these errors: errors on the start page, and errors from a proxy without
    // its upstream.
    let all_fail = series.successes.total() == 0;
    let is_outage = all_fail && series.scope == Scope::Service;
    let is_down =
        all_fail && series.has_probed_path || is_outage && matches!(series.status, 502..=504);

    let is_broken = match series.rise() {
        Rise::SeveralClients(..) => is_outage || is_for_known_paths(series),
        Rise::OneClient => is_down,
        Rise::None if is_down => false,
        Rise::None => return None,
    };
    current_verdict(series, is_broken)
}

/// Whether most failures are for paths that have worked before. Scanners ask for others.
fn is_for_known_paths(series: &Series) -> bool {
    series.known_path_errors > series.errors.total() / 2
}

/// Returns the verdict as long as the next failure can be expected, so that it lasts between sparse requests.
fn current_verdict(series: &Series, is_broken: bool) -> Option<Verdict> {
    let is_within = |minimum: u64| {
        series.age_seconds <= series.longest_gap_seconds.saturating_mul(2).max(minimum)
    };
    if is_broken && is_within(MIN_BROKEN_SECONDS) {
        Some(Verdict::Broken)
    } else {
        is_within(MIN_NOTICE_SECONDS).then_some(Verdict::Notice)
    }
}

fn server_errors(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    verdict: Verdict,
    series: &Series,
    pod: Option<&Pod>,
) -> Finding {
    let id = pod.map_or_else(|| backend.service.clone(), ObjectId::of);
    let response = match series.status {
        0 => "has sent no valid response to requests".to_owned(),
        200 => "responds with gRPC errors".to_owned(),
        status => format!("responds with status {status}"),
    };
    let message = format!("{response}, last {} ago", duration(series.age_seconds));
    let mut cause = Finding::new(verdict, "BackendAnswersErrors", id.clone(), message);
    if let Some(pod) = pod {
        cause = pod::follow_errors(cx, pod, cause);
    }
    if pod.is_some() && cause.causes.is_empty() {
        cause =
            cause.fix(Fix::guess("read its log").command(format!("orlop logs {}", id.arguments())));
    }

    let total = series.total();
    let source = if matches!(series.scope, Scope::Endpoint(_)) {
        "one endpoint of "
    } else {
        ""
    };
    let message = format!(
        "gets server errors from {source}{}: {} of {} requests{} have failed in the last {}",
        backend.service,
        total.errors,
        total.requests(),
        for_path(cx, backend.owner, series),
        duration(
            series
                .duration_seconds
                .saturating_add(series.age_seconds)
                .max(1)
        )
    );
    let mut finding = Finding::new(verdict, "RequestsFail", backend.owner.clone(), message);
    if verdict == Verdict::Notice && series.rise() == Rise::OneClient {
        finding = finding.evidence("most of the failed requests are from one client");
    }
    finding.because([cause])
}

fn rejected(
    cx: &Context<'_>,
    backend: &Backend<'_>,
    series: &Series,
    pod: Option<&Pod>,
) -> Result<Option<Finding>, Unreadable> {
    if series.errors.total() < MIN_REJECTED || current_verdict(series, false).is_none() {
        return Ok(None);
    }
    let Some(object) = cx.get_json(backend.owner)? else {
        return Ok(None);
    };

    // If anything was served since the last change of the route or the pod, clients merely ask for what does not exist.
    let changes = unchanged_seconds(cx, &object)
        .into_iter()
        .chain(pod.and_then(|pod| ready_seconds(cx, pod)));
    let unchanged = changes.min().map_or(u64::MAX, |seconds| seconds + 2);
    let settled = if is_for_known_paths(series) {
        unchanged.saturating_sub(ROLLOUT_SECONDS)
    } else {
        unchanged
    };
    if series.accepted_age_seconds.is_some_and(|age| age < settled) {
        return Ok(None);
    }

    let message = format!(
        "gets nothing but {} from {}, {} times{}",
        series.status,
        backend.service,
        series.errors.total(),
        for_path(cx, backend.owner, series)
    );
    let reason = if series.status == 404 {
        "OnlyNotFound"
    } else {
        "OnlyRejected"
    };
    let mut finding = Finding::notice(reason, backend.owner.clone(), message)
        .evidence("the route matches: these responses are those of the backend");
    if series.status != 404 {
        return Ok(Some(with_rejecting_pod(cx, finding, series, pod)));
    }
    if let (Some(pod), Scope::Rejected(path)) = (pod, &series.scope) {
        finding
            .evidence
            .extend(compose::hiding_volume(cx, pod, path));
    }
    let Some((field, prefix)) = prefix(backend, &object) else {
        return Ok(Some(
            finding.advice("check which paths and hostnames the program serves"),
        ));
    };

    let target = annotation(
        cx,
        backend.owner,
        "nginx.ingress.kubernetes.io/rewrite-target",
    );
    if let Some(target) = target.filter(|target| {
        target.starts_with('/') && !target.contains('$') && target.as_str() != prefix
    }) {
        let evidence = format!(
            "rewrite-target has no capture group, so it replaces the whole path with {target}"
        );
        let advice = "end the path with (/|$)(.*), with pathType ImplementationSpecific, and rewrite-target with /$2";
        return Ok(Some(
            finding
                .field("metadata.annotations")
                .evidence(evidence)
                .advice(advice),
        ));
    }

    let rewrite = if backend.owner.is::<Ingress>() {
        "the annotation rewrite-target"
    } else {
        "URLRewrite"
    };
    let advice =
        format!("make the program serve the prefix {prefix}, or remove the prefix with {rewrite}");
    let evidence =
        format!("the backend gets the path with its prefix {prefix}, unless it is rewritten");
    Ok(Some(finding.field(field).evidence(evidence).advice(advice)))
}

/// Completes the finding about status 400, 403 or 421, with which programs reject a hostname that they do not know.
fn with_rejecting_pod(
    cx: &Context<'_>,
    mut finding: Finding,
    series: &Series,
    pod: Option<&Pod>,
) -> Finding {
    let count = series.errors.total();
    let is_visited =
        count >= MIN_VISITS && series.duration_seconds <= count.saturating_mul(VISIT_SECONDS);
    let is_common = is_visited && series.has_probed_path && series.errors.clients().count() > 1;
    let followed = pod
        .map(|pod| pod::follow_errors(cx, pod, Finding::default()))
        .unwrap_or_default();
    // 403 is also what a private site responds to unauthenticated clients.
    let is_fault = series.status != 403
        || followed
            .evidence
            .iter()
            .any(|line| pod::mentions(line, &UNSERVED_FILES));
    finding.verdict = current_verdict(series, is_common && is_fault).unwrap_or(Verdict::Notice);

    let advice = Fix::guess(
        "add the hostname of the route to those that the program accepts, such as ALLOWED_HOSTS",
    );
    let Some(pod) = pod else {
        return finding.fix(advice);
    };
    let message = format!(
        "responds with status {}, last {} ago",
        series.status,
        duration(series.age_seconds)
    );
    let cause = Finding::new(
        finding.verdict,
        "BackendRejects",
        ObjectId::of(pod),
        message,
    );
    // What the pod connects to does not explain a rejection.
    finding.because([Finding {
        evidence: followed.evidence,
        fixes: followed.fixes,
        ..cause
    }
    .fix(advice)])
}

/// Returns the field and the value of the path that leads to a backend, unless it is `/`.
fn prefix<'v>(backend: &Backend<'_>, owner: &'v Value) -> Option<(String, &'v str)> {
    let (rule, _) = backend.path.split_once(".backend")?;
    let name = if backend.owner.is::<Ingress>() {
        "path"
    } else {
        "matches[0].path.value"
    };
    let field = format!("{rule}.{name}");

    let path = value_at(owner, &field)?.as_str()?;
    (path.len() > 1).then_some((field, path))
}

/// Returns the time since the last write of an object, other than of its status.
fn unchanged_seconds(cx: &Context<'_>, object: &Value) -> Option<u64> {
    let writers = items(&object["metadata"]["managedFields"]).iter();
    let times = writers
        .filter(|writer| writer["subresource"].is_null())
        .filter_map(|writer| writer["time"].as_str());
    let last = times.flat_map(str::parse::<Timestamp>).max()?;
    Some(cx.age(last).as_secs().unsigned_abs())
}

fn ready_seconds(cx: &Context<'_>, pod: &Pod) -> Option<u64> {
    ready_since(pod).map(|time| cx.age(time).as_secs().unsigned_abs())
}

fn has_address(pod: &Pod, endpoint: SocketAddr) -> bool {
    addresses(pod)
        .iter()
        .any(|address| address.parse::<IpAddr>() == Ok(endpoint.ip()))
}

/// Returns ` for PATH` if a series is about one. Like a log, it comes from the requests of clients.
fn for_path(cx: &Context<'_>, owner: &ObjectId, series: &Series) -> String {
    let (Scope::Path(path) | Scope::Rejected(path) | Scope::TooLarge(path) | Scope::Loop(path)) =
        &series.scope
    else {
        return String::new();
    };
    if cx.may(
        &Permission::new("get", "", "pods/log", &owner.namespace),
        "",
    ) {
        format!(" for {path}")
    } else {
        " for one path".to_owned()
    }
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("../testdata/network.txt"),
        include_str!("../testdata/responses.txt")
    ));
}
