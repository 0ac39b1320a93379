//! Probes the volumes of which this node is the primary, so that it learns within a second that
//! pods cannot use a volume.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::replication::{Problem, Reason, Report};
use nodeagent_core::replication::assignments::Assignments;
use tokio::task::JoinHandle;
use tracing::{debug, error, info};

use crate::context::KubeletContext;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Schedule of the probes. They run on another thread, because a slow disk delays them.
#[derive(Default)]
pub(super) struct Probes {
    /// Start and thread of the last round.
    last_round: Option<(Instant, JoinHandle<()>)>,
}

impl Probes {
    /// Starts a round of probes if it is due.
    pub(super) fn poll(&mut self, node: &Arc<KubeletContext>, assignments: &Assignments) {
        let volumes = &assignments.volumes;
        let is_probed = |name: &str| volumes.get(name).is_some_and(|state| state.needs_probes());
        node.volumes.monitor.retain(&is_probed);

        let is_due = self.last_round.as_ref().is_none_or(|(started, thread)| {
            thread.is_finished() && started.elapsed() >= PROBE_INTERVAL
        });
        if is_due && volumes.values().any(|state| state.needs_probes()) {
            let node = node.clone();
            let thread = tokio::task::spawn_blocking(move || probe_all(&node));
            self.last_round = Some((Instant::now(), thread));
        }
    }
}

/// Makes an unusable volume the problem of its report. Any other problem is only a consequence.
pub(super) fn add_problem(report: &mut Report) {
    if let Some(unusable) = &report.unusable {
        report.problem = Some(Problem {
            reason: Reason::Failed,
            message: format!("cannot use the volume: {}", unusable.message),
        });
    }
}

/// Probes each volume, and wakes the reconciler after a change. Blocks.
pub(super) fn probe_all(node: &KubeletContext) {
    let mut epochs = Vec::new();
    node.volumes.with_assignments(|assignments, _, _| {
        for (name, state) in &assignments.volumes {
            if state.needs_probes() {
                epochs.push((name.clone(), state.record().epoch));
            }
        }
    });

    for (volume, epoch) in epochs {
        probe_volume(node, &volume, epoch);
    }
}

fn probe_volume(node: &KubeletContext, volume: &str, epoch: u64) {
    let manager = &node.volumes;
    let is_published = manager.is_local_volume_published(volume);
    let probe = match manager
        .monitor
        .probe(&node.config.data_dir, volume, is_published)
    {
        Ok(probe) => probe,
        Err(error) => {
            debug!(%error, volume, "cannot probe a volume; its last result stays");
            return;
        }
    };

    let unusable = probe.unusable.clone();
    let has_changed = manager.with_assignments(|assignments, _, _| {
        match assignments.volumes.get_mut(volume) {
            // In another epoch, the node may have another file.
            Some(state) if state.record().epoch == epoch => {
                let previous = state.unusable().cloned();
                state.handle_probe(probe);
                state.unusable() != previous.as_ref()
            }
            _ => false,
        }
    });
    if !has_changed {
        return;
    }

    manager.replication_changed.notify_one();
    match unusable {
        Some(unusable) => error!(volume, "cannot use the volume: {}", unusable.message),
        None => info!(target: "orlop::volumes", volume, "the volume is usable again"),
    }
}
