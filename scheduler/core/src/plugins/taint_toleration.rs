//! TaintToleration: keeps pods off nodes with taints that they do not tolerate.

use api::component::taints::PREFER_NO_SCHEDULE;

use super::{Candidate, Plugin, SchedulingCycle};
use crate::diagnosis::{ClusterEvents, Reason, Rule};
use crate::node::NodeInfo;
use crate::pod::EquivalenceClass;
use crate::score::percent;

static UNTOLERATED: Rule = Rule::new(
    "TaintToleration",
    "node(s) had untolerated taint {}",
    ClusterEvents::NODE_TAINTS,
);

/// Plugin that filters or scores nodes, depending on the effect of their taints.
pub(crate) struct TaintToleration;

/// Taints of a node that a pod does not tolerate.
#[derive(Clone, Debug, Default)]
pub(crate) struct UntoleratedTaints {
    /// Whether any of these taints has the effect NoSchedule or NoExecute.
    pub(crate) has_hard_taint: bool,
    /// Number of these taints with the effect PreferNoSchedule.
    pub(crate) soft_taints: i64,
}

impl Plugin for TaintToleration {
    const WEIGHT: i64 = 3;
    type Cached = UntoleratedTaints;
    type State<'a> = ();

    fn evaluate(class: &EquivalenceClass, node: &NodeInfo) -> (UntoleratedTaints, Option<Reason>) {
        let mut untolerated = UntoleratedTaints::default();
        let mut reason = None;
        for taint in node.taints.iter().filter(|taint| !class.tolerates(taint)) {
            if taint.effect == PREFER_NO_SCHEDULE {
                untolerated.soft_taints += 1;
            } else if !untolerated.has_hard_taint {
                // The message names only the first taint.
                untolerated.has_hard_taint = true;
                let subject = format!("{{{}: {}}}", taint.key, taint.value);
                reason = Some(UNTOLERATED.violated_for(subject));
            }
        }
        (untolerated, reason)
    }

    /// Scores nodes higher if they have fewer taints with the effect PreferNoSchedule.
    fn add_scores((): &(), _: &SchedulingCycle<'_>, nodes: &[Candidate<'_>], totals: &mut [i64]) {
        let count = |node: &Candidate<'_>| node.cached.taint_toleration.soft_taints;
        let max = nodes.iter().map(count).max().unwrap_or(0);
        for (total, node) in totals.iter_mut().zip(nodes) {
            let score = if max == 0 {
                100
            } else {
                100 - percent(count(node), max)
            };
            *total += Self::WEIGHT * score;
        }
    }
}
