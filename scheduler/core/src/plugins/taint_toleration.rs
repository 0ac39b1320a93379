//! TaintToleration: keeps pods off nodes with taints that they do not tolerate.

use api::component::taints::PREFER_NO_SCHEDULE;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::EquivalenceClass;
use crate::score::percent;

static UNTOLERATED: Rule =
    Rule::new("TaintToleration", "node(s) had untolerated taint {}", ClusterEvents::NODE_TAINTS);

/// The plugin.
pub(crate) struct TaintToleration;

/// Taints of a node that a pod does not tolerate.
#[derive(Clone, Debug, Default)]
pub(crate) struct UntoleratedTaints {
    /// Whether there is one with the effect NoSchedule or NoExecute.
    pub(crate) forbid: bool,
    /// Number of those with the effect PreferNoSchedule.
    pub(crate) discourage: i64,
}

impl Plugin for TaintToleration {
    const WEIGHT: i64 = 3;
    type Cached = UntoleratedTaints;
    type State<'a> = ();

    fn evaluate(class: &EquivalenceClass, node: &NodeInfo) -> (UntoleratedTaints, Option<Reason>) {
        let untolerated = node.taints.iter().filter(|taint| !class.tolerates(taint));
        let (discourage, forbid): (Vec<_>, Vec<_>) =
            untolerated.partition(|taint| taint.effect == PREFER_NO_SCHEDULE);
        let reason = forbid
            .first()
            .map(|taint| UNTOLERATED.violated_for(format!("{{{}: {}}}", taint.key, taint.value)));
        let discourage = i64::try_from(discourage.len()).unwrap_or(i64::MAX);
        (UntoleratedTaints { forbid: reason.is_some(), discourage }, reason)
    }

    /// Scores nodes higher if they have fewer taints with the effect PreferNoSchedule.
    fn add_scores((): &(), _: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        let count = |node: &Candidate<'_>| node.cached.taint_toleration.discourage;
        let max = nodes.iter().map(count).max().unwrap_or(0);
        for (total, node) in totals.iter_mut().zip(nodes) {
            *total += Self::WEIGHT * if max == 0 { 100 } else { 100 - percent(count(node), max) };
        }
    }
}
