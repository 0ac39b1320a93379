//! `metrics.k8s.io`: finds the nodes and pods whose resource usage is requested. Nothing is stored.

use api::status::Status;

use crate::plan_types::metrics_plan::{MetricsKind, MetricsPlan, MetricsTarget};
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::response::Response;
use crate::storage_keys;

/// Plans a GET of one object or of a collection.
pub(crate) fn plan(call: &RequestContext<'_>, kind: MetricsKind) -> PlanResult {
    let is_list = call.request.info.verb == crate::request::RequestVerb::List;
    let (targets, not_found) = if is_list {
        (selected_targets(call, kind)?, None)
    } else {
        let missing: Box<Response> = Status::not_found(call.resource, call.name()).into();
        let key = storage_keys::core_object(&call.resource.plural, call.namespace(), call.name());
        let Some(entry) = call.state.snapshot.get(&key) else {
            return Err(missing.into());
        };
        match MetricsTarget::from_object(kind, &call.parse_entry(entry)?) {
            Some(target) => (vec![target], Some(missing)),
            None => return Err(missing.into()),
        }
    };

    let api_version = call.resource.api_version().into_owned();
    Ok(RequestPlan::QueryMetrics(Box::new(MetricsPlan {
        api_version,
        kind,
        targets,
        not_found,
    })))
}

fn selected_targets(
    call: &RequestContext<'_>,
    kind: MetricsKind,
) -> Result<Vec<MetricsTarget>, Box<Response>> {
    let selector = ObjectSelector::parse(call.resource, call.options())?;
    let prefix = storage_keys::namespace_prefix("", &call.resource.plural, call.namespace());
    let mut targets = Vec::new();
    for (key, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        if selector.matches(key, &entry.value()) {
            targets.extend(MetricsTarget::from_object(kind, &call.parse_entry(entry)?));
        }
    }
    Ok(targets)
}
