//! Required topology spread constraints that running pods exceed. The scheduler checks them only when it places a pod.

use std::cell::RefCell;
use std::sync::Arc;

use api_typed::component::label_selector;
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{Node, Pod, TopologySpreadConstraint};
use scheduler_core::{ExceededSpread, SchedulerCache};

use super::cluster::with_own_limit;
use crate::context::Context;
use crate::kinds::workload::is_being_replaced;
use crate::view::Unreadable;

/// Scheduler's cache with all nodes. It has pods only during a check, which needs no pods of other namespaces.
struct Nodes(RefCell<SchedulerCache>);

/// Returns the notice that the pods of a complete workload exceed a required spread constraint.
pub fn exceeded(
    cx: &Context<'_>,
    id: &ObjectId,
    pods: &[Arc<Pod>],
) -> Result<Option<Finding>, Unreadable> {
    let Some(sample) = pods.iter().find(|pod| is_active(pod)) else {
        return Ok(None);
    };
    let constraints = sample
        .spec
        .as_ref()
        .and_then(|spec| spec.topology_spread_constraints.as_deref());
    let constraints = constraints.unwrap_or_default();
    let mut required = constraints
        .iter()
        .filter(|constraint| constraint.when_unsatisfiable != "ScheduleAnyway")
        .peekable();
    // Until a drain has evicted its pods, they exist beside their replacements.
    if required.peek().is_none() || pods.iter().any(|pod| is_being_replaced(cx, pod)) {
        return Ok(None);
    }
    let nodes = cx.cached("", || with_own_limit(cx, || read_nodes(cx)));
    let Nodes(cache) = (*nodes).as_ref().map_err(Clone::clone)?;
    let mut counted = vec![Arc::clone(sample)];
    for constraint in required {
        counted.extend(cx.select::<Pod>(
            &id.namespace,
            &label_selector(constraint.label_selector.as_ref()),
        )?);
    }
    let mut cache = cache.borrow_mut();
    for pod in &counted {
        let info = cache.pod_info(pod);
        cache.set_pod(info);
    }
    let exceeded = cache.exceeded_spread(&sample.key());
    for pod in &counted {
        cache.remove_pod(&pod.key());
    }
    Ok(exceeded.and_then(|exceeded| Some(notice(id, constraints.get(exceeded.index)?, exceeded))))
}

fn read_nodes(cx: &Context<'_>) -> Result<Nodes, Unreadable> {
    let mut cache = SchedulerCache::new();
    for node in cx.list::<Node>("")? {
        cache.set_node(&node);
    }
    Ok(Nodes(RefCell::new(cache)))
}

fn notice(
    id: &ObjectId,
    constraint: &TopologySpreadConstraint,
    exceeded: ExceededSpread,
) -> Finding {
    let TopologySpreadConstraint {
        topology_key: key,
        max_skew,
        ..
    } = constraint;
    let ExceededSpread {
        index,
        most: (fullest, most),
        fewest,
    } = exceeded;
    let others = match fewest {
        Some((domain, count)) => format!("{key}={domain} has {count}"),
        None => "there are fewer domains than minDomains".to_owned(),
    };
    let message =
        format!("exceeds its maxSkew of {max_skew}: {key}={fullest} has {most} pods, and {others}");
    let fix =
        format!("when other domains have room, delete pods in {key}={fullest} one after the other");
    Finding::notice("SpreadExceeded", id.clone(), message)
        .field(format!("spec.template.spec.topologySpreadConstraints[{index}]"))
        .evidence("it is checked only when a pod is scheduled, not when pods are removed or nodes are added")
        .fix(Fix::guess(fix).risk(Risk::RestartsPods))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("../testdata/spread.txt"));
}
