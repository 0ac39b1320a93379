//! `routeerrors`, `routeprobes` and `routefailures` of `history.orlop.dev`: turns a list request
//! into a query for the gateways.

use std::collections::BTreeSet;

use api::kinds;
use gateway_core::error_counts::{
    BASELINE_SECONDS, FAILURES_RESOURCE, MAX_ROUTES, PROBES_RESOURCE, Query,
};

use super::history::{all_node_names, namespace_age, visible_nodes};
use crate::authz::{self, AuthzAttributes};
use crate::errors;
use crate::plan_types::route_errors_plan::RouteErrorsPlan;
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request_context::RequestContext;

/// Default of the parameters `sinceSeconds` and `releaseSeconds`.
const DEFAULT_SECONDS: u64 = 60;

/// Plans a list. Without the parameter `routes` it is empty, for clients that list every resource.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let info = &call.request.info;
    let seconds_param = |name: &str| {
        let Some(text) = info.param(name) else {
            return Ok(DEFAULT_SECONDS);
        };
        text.parse::<u64>().map_err(|_| {
            errors::bad_request("sinceSeconds and releaseSeconds must be numbers of seconds")
        })
    };

    let routes: Vec<&str> = info
        .param("routes")
        .map(|list| list.split(',').collect())
        .unwrap_or_default();
    // The gateway names a route KIND/NAMESPACE/NAME. The client sends only KIND/NAME, so it cannot
    // name another namespace.
    let is_valid = |route: &&str| route.matches('/').count() == 1;
    if routes.len() > MAX_ROUTES || !routes.iter().all(is_valid) {
        return Err(errors::bad_request(&format!(
            "routes must be a list of at most {MAX_ROUTES} KIND/NAME"
        ))
        .into());
    }

    // A permission for one name would otherwise cover all routes.
    if !routes.is_empty() && (call.namespace().is_empty() || !call.name().is_empty()) {
        return Err(errors::bad_request(
            "routes can only be listed in a namespace, and without a field selector",
        )
        .into());
    }

    // An earlier namespace of this name may have belonged to someone else, so hide its errors.
    let max_age_seconds = namespace_age(call).unwrap_or(0);
    let observed = seconds_param("sinceSeconds")?;
    let seconds_since_release = seconds_param("releaseSeconds")?.max(observed);
    let query = Query {
        namespace: call.namespace().to_owned(),
        routes: routes.into_iter().map(str::to_owned).collect(),
        baseline_start: seconds_since_release
            .saturating_add(BASELINE_SECONDS)
            .min(max_age_seconds),
        baseline_end: seconds_since_release,
        observed: observed.min(max_age_seconds),
        probe: *call.resource.plural == *PROBES_RESOURCE,
        failures: false,
        failed_requests: *call.resource.plural == *FAILURES_RESOURCE,
    };

    let nodes = if query.routes.is_empty() {
        BTreeSet::new()
    } else {
        all_node_names(call)
    };
    let mut plan = RouteErrorsPlan::new(
        query,
        call.resource.list_kind.to_string(),
        nodes,
        visible_nodes(call),
    );

    // Paths come from the requests of clients, so they need the same permission as logs.
    let logs = AuthzAttributes::new("get", "", kinds::POD.names.plural).at(call.namespace(), "");
    let logs = AuthzAttributes {
        subresource: "log",
        ..logs
    };
    plan.shows_paths = authz::authorize(&call.state, call.user, &logs).allowed();
    Ok(RequestPlan::QueryRouteErrors(Box::new(plan)))
}
