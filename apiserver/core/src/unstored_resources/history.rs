//! `history.orlop.dev`: turns a list request into a query for the nodes. Nothing is stored.
//!
//! A *history* is the resource usage of a subject, such as a node or a workload, over at most one
//! day (docs/adr/046-history.md). In this module, `call` is the API request that is being served.

use std::collections::BTreeSet;

use api::history::{DAY, FINE_STEP, HOUR, Query, Scope};
use api::kind::Kind;
use api::kinds;
use jiff::Timestamp;

use crate::authz::{self, AuthzAttributes};
use crate::errors::{self, ApiError};
use crate::plan_types::history_plan::HistoryPlan;
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request_context::RequestContext;
use crate::{json_scan, storage_keys};

/// Name of the core API group.
const CORE_GROUP: &str = "";
/// Namespace argument for kinds that have no namespace, such as Node.
const NO_NAMESPACE: &str = "";
/// Value of `HistoryPlan::visible_nodes` that hides no node name from the caller.
const ALL_NODES_VISIBLE: Option<BTreeSet<String>> = None;

/// Returns the plan for a request that lists histories. The plan describes what the server does
/// next: which query it runs, for which nodes, and how it renders the results.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let scope = scope(call).ok_or_else(errors::no_such_path)?;
    let mut query = parse_query(call, scope)?;
    // The points are counted before `seconds` is clamped, so each series in the response spans the
    // requested period even if the namespace is younger than that.
    let points = query.points();
    if !call.namespace().is_empty() {
        // An earlier namespace of this name may have belonged to someone else, so hide its history.
        query.seconds = query.seconds.min(namespace_age(call).unwrap_or(0));
    }

    let mut nodes = all_node_names(call);
    if scope == Scope::Node && !query.name.is_empty() {
        nodes.retain(|node| *node == query.name);
    }
    let visible_nodes = if scope == Scope::Node {
        ALL_NODES_VISIBLE
    } else {
        visible_nodes(call)
    };

    let plan = HistoryPlan {
        query,
        nodes,
        scope,
        points,
        visible_nodes,
        now: call.now,
    };
    Ok(RequestPlan::QueryHistory(Box::new(plan)))
}

/// Returns the scope whose resource is requested.
pub(crate) fn scope(call: &RequestContext<'_>) -> Option<Scope> {
    Scope::ALL.into_iter().find(|scope| {
        let (_, plural) = scope.names();
        *plural == *call.resource.plural
    })
}

/// Returns the nodes whose names the caller may see; `None` if the caller may see all nodes.
pub(crate) fn visible_nodes(call: &RequestContext<'_>) -> Option<BTreeSet<String>> {
    if may_list(call, kinds::NODE, NO_NAMESPACE) {
        ALL_NODES_VISIBLE
    } else if may_list(call, kinds::POD, call.namespace()) {
        Some(field_values(
            call,
            kinds::POD,
            call.namespace(),
            &["spec", "nodeName"],
        ))
    } else {
        Some(BTreeSet::new())
    }
}

fn parse_query(call: &RequestContext<'_>, scope: Scope) -> Result<Query, ApiError> {
    let info = &call.request.info;
    let seconds = match info.param("sinceSeconds").map(str::parse::<u64>) {
        None => HOUR,
        Some(Ok(seconds)) if (FINE_STEP..=DAY).contains(&seconds) => seconds,
        Some(_) => {
            return Err(errors::bad_request(
                "sinceSeconds must be from 10 to 86400: history is kept for 24 hours",
            ));
        }
    };
    let containers = match info.param("containers") {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(errors::bad_request("containers must be true or false")),
    };

    // This is the name for which the request was authorized, if it has one.
    let name = call.name();
    let options = call.options();
    // The name of a list request comes from the term `metadata.name=NAME` of its field selector
    // (see `selected_name` in `request/path.rs`). If there is no comma, that is the only term.
    let is_by_name = !name.is_empty() && !options.field_selector.contains(',');
    let is_selection_supported =
        options.label_selector.is_empty() && (options.field_selector.is_empty() || is_by_name);
    if !is_selection_supported {
        return Err(errors::bad_request(
            "histories can only be selected by metadata.name=NAME or owner=KIND/NAME",
        ));
    }

    Ok(Query {
        scope: Some(scope),
        namespace: call.namespace().to_owned(),
        name: name.to_owned(),
        owner: info.param("owner").unwrap_or_default().to_owned(),
        containers,
        coarse: seconds > HOUR,
        histogram: true,
        seconds,
    })
}

/// Returns the seconds since the namespace of the request was created.
pub(super) fn namespace_age(call: &RequestContext<'_>) -> Option<u64> {
    u64::try_from(call.now.as_second() - namespace_created(call)?.as_second()).ok()
}

/// Returns when the namespace of the request was created.
pub(crate) fn namespace_created(call: &RequestContext<'_>) -> Option<Timestamp> {
    let key = storage_keys::namespace_object(call.namespace());
    let namespace = call.state.snapshot.get(&key)?.value();
    let created = json_scan::text(&namespace, &["metadata", "creationTimestamp"])?;
    api::time::parse(&created).ok()
}

/// Returns the names of all Nodes.
pub(crate) fn all_node_names(call: &RequestContext<'_>) -> BTreeSet<String> {
    field_values(call, kinds::NODE, NO_NAMESPACE, &["metadata", "name"])
}

/// Returns the values of a field in all objects of a kind of the core group.
fn field_values(
    call: &RequestContext<'_>,
    kind: &Kind,
    namespace: &str,
    field: &[&str],
) -> BTreeSet<String> {
    let prefix = storage_keys::namespace_prefix(CORE_GROUP, kind.names.plural, namespace);
    let mut texts = BTreeSet::new();
    for (_, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        if let Some(text) = json_scan::text(&entry.value(), field) {
            texts.insert(text.into_owned());
        }
    }
    texts
}

/// Whether the caller may list a kind of the core group.
fn may_list(call: &RequestContext<'_>, kind: &Kind, namespace: &str) -> bool {
    let method = call.request.info.method_verb();
    let request = AuthzAttributes::from_request(&call.request.info, &method);
    let attributes = AuthzAttributes {
        group: CORE_GROUP,
        resource: kind.names.plural,
        namespace,
        name: "",
        ..request
    };
    authz::authorize(&call.state, call.user, &attributes).allowed()
}
