//! Plans a search in logs (docs/adr/078-log-search.md).

use api::kinds;
use api::selector::LabelSelector;
use api_typed::log_search::{ALL_PODS, NodeSearch, Query, RETENTION};

use crate::authz::{self, AuthzAttributes};
use crate::errors::{ApiError, bad_request};
use crate::plan_types::connect_plan::LogSearchPlan;
use crate::request_context::RequestContext;
use crate::unstored_resources::history::{all_node_names, namespace_created, visible_nodes};

/// Maximum size of a query as JSON.
const MAX_QUERY_BYTES: usize = 16 * 1024;

/// Checks the query, and decides what the caller may see.
pub(super) fn plan(call: &RequestContext<'_>, json: &str) -> Result<LogSearchPlan, ApiError> {
    let invalid =
        |what: &str, why: &dyn std::fmt::Display| bad_request(&format!("invalid {what}: {why}"));
    if json.len() > MAX_QUERY_BYTES {
        return Err(invalid("search", &"it has more than 16 KiB"));
    }
    let query: Query = serde_json::from_str(json).map_err(|error| invalid("search", &error))?;
    query.regex().map_err(|error| invalid("pattern", &error))?;
    LabelSelector::parse(&query.selector).map_err(|error| invalid("label selector", &error))?;

    // A search in all pods needs the permission for all logs. A rule that lists only the
    // placeholder name is not enough.
    let any_log = AuthzAttributes {
        verb: "get",
        name: "",
        ..AuthzAttributes::from_request(&call.request.info, "")
    };
    if call.name() == ALL_PODS {
        authz::check(&call.state, call.user, &any_log)?;
    }

    let secrets = AuthzAttributes {
        resource: kinds::SECRET.names.plural,
        subresource: "",
        ..any_log
    };
    let with_secrets = authz::authorize(&call.state, call.user, &secrets).allowed();

    let namespace = call.namespace().to_owned();
    let namespace_created = namespace_created(call).ok_or_else(|| {
        invalid(
            "search",
            &format!("the namespace {namespace:?} does not exist"),
        )
    })?;
    let exceeds_retention = query
        .since
        .is_some_and(|since| call.now.duration_since(since.max(namespace_created)) > RETENTION);

    Ok(LogSearchPlan {
        search: NodeSearch {
            query,
            namespace,
            namespace_created,
            pod: call.name().to_owned(),
            with_secrets,
        },
        nodes: all_node_names(call),
        visible_nodes: visible_nodes(call),
        exceeds_retention,
    })
}
