//! Merges a listing of the runtime into the known state, like the kubelet's pod lifecycle event
//! generator (PLEG).
//!
//! Actions continue while the runtime is listed, so a listing can be stale. It therefore never
//! moves a container back to an earlier stage, and a missing sandbox or container counts as lost
//! only if it was known before the listing began. Only the first listing adds sandboxes and
//! containers: a previous agent process created them.

use api_typed::pod::container_statuses;
use cri::{ContainerState, ContainerStatus, SandboxStatus};
use jiff::Timestamp;

use super::container::{Instance, NOT_LOCATED};
use super::status::container_id;
use super::{PodStateMachine, PodWorkerState, RuntimePodStatus};
use crate::pod;

/// Stages of a container instance, in the order in which it passes through them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Created,
    Running,
    Exited,
}

impl PodStateMachine {
    pub(super) fn relisted(&mut self, relist: RuntimePodStatus, now: Timestamp) {
        // If the clock was set back during the listing, it is unknown what the listing should
        // contain.
        let began = if relist.began <= now {
            relist.began
        } else {
            Timestamp::MIN
        };
        self.merge_sandboxes(relist.sandboxes, began, now);
        self.merge_containers(relist.containers, began, now);

        if self.state == PodWorkerState::Restoring {
            self.restore(now);
            self.restore_restart_all();
            self.restore_resize_restarts();
        }
    }

    fn merge_sandboxes(&mut self, listed: Vec<SandboxStatus>, began: Timestamp, now: Timestamp) {
        for known in &mut self.sandboxes {
            match listed.iter().find(|status| status.id == known.status.id) {
                Some(status) if known.since <= began => known.status.ready = status.ready,
                None if known.since < began => known.status.ready = false,
                _ => {}
            }
        }

        if self.state == PodWorkerState::Restoring {
            for status in listed {
                self.add_sandbox(status, now);
            }
        }
    }

    fn merge_containers(
        &mut self,
        mut listed: Vec<ContainerStatus>,
        began: Timestamp,
        now: Timestamp,
    ) {
        let restoring = self.state == PodWorkerState::Restoring;
        listed.sort_by_key(|status| status.attempt);
        let pod = self.pod.clone();
        for managed in &mut self.containers {
            if let Some(known) = &mut managed.current {
                let known_stage = stage(&known.status.state);
                match listed.iter().find(|status| status.id == known.status.id) {
                    Some(status) if stage(&status.state) > known_stage => {
                        update_status(&mut known.status, status);
                        if stage(&status.state) == Stage::Exited {
                            managed.reset_phases();
                        }
                    }
                    None if known.since < began && known_stage != Stage::Exited => {
                        managed.mark_killed(NOT_LOCATED, now);
                    }
                    _ => {}
                }
            }
            if !restoring {
                continue;
            }

            // Adopt the instances of a previous agent process, oldest first.
            let name = managed.name.clone();
            for status in listed.iter().filter(|status| *status.name == *name) {
                managed.set_current_instance(Instance {
                    status: status.clone(),
                    since: now,
                });
            }
            if let Some(ContainerState::Running { started_at }) = managed.state().cloned() {
                managed.begin_probes(&pod, started_at);
            }
        }
    }

    /// Takes over the containers of a previous agent process after the first listing.
    fn restore(&mut self, now: Timestamp) {
        let pod = self.pod.clone();
        let status = pod::status(&pod);
        let ephemeral = status.ephemeral_container_statuses.iter().flatten();
        for reported in container_statuses(&pod).chain(ephemeral) {
            let Some(managed) = self
                .containers
                .iter_mut()
                .find(|managed| *managed.name == *reported.name)
            else {
                continue;
            };

            if managed.current.is_none() {
                managed.restore_from_status(reported, now);
            }
            managed.resize.restore(reported, &self.actuated_total);
            if managed.current.as_ref().and_then(container_id) == reported.container_id {
                managed.user = reported.user.as_ref().and_then(|user| user.linux.clone());
            }
            let count = u32::try_from(reported.restart_count).unwrap_or(0);
            managed.next_attempt = managed.next_attempt.max(count);

            // Keep the results of the probes, so that a restart of the agent makes no pod unready.
            if reported.started == Some(true) {
                for worker in &mut managed.probe_workers {
                    worker.restore(reported.ready, now);
                }
            }
            managed.update_readiness();
        }

        // The previous agent process, or the shutdown of the host, may have caused these exits.
        for managed in &mut self.containers {
            managed.was_interrupted = managed.exited().is_some();
        }

        // A finished pod whose containers still run must be stopped normally, with its grace
        // period.
        if self.containers.iter().any(|managed| managed.is_running()) {
            self.finished_before_agent_start = false;
        }
        self.state = if self.finished_before_agent_start {
            PodWorkerState::Terminated
        } else {
            PodWorkerState::Syncing
        };
    }

    /// Marks the containers of a lost sandbox as exited, whatever the runtime reports.
    pub(super) fn end_instances_without_sandbox(&mut self, now: Timestamp) {
        let current_sandbox = self
            .sandboxes
            .last()
            .filter(|sandbox| sandbox.status.ready)
            .map(|sandbox| sandbox.status.id.clone());
        for managed in &mut self.containers {
            let Some(known) = &managed.current else {
                continue;
            };
            if Some(&known.status.sandbox) != current_sandbox.as_ref() && managed.may_have_process()
            {
                managed.mark_killed(NOT_LOCATED, now);
            }
        }
    }
}

fn stage(state: &ContainerState) -> Stage {
    match state {
        ContainerState::Created => Stage::Created,
        ContainerState::Running { .. } => Stage::Running,
        ContainerState::Exited { .. } => Stage::Exited,
    }
}

fn update_status(known: &mut ContainerStatus, listed: &ContainerStatus) {
    known.state = listed.state.clone();
    if !listed.image_id.is_empty() {
        known.image_id.clone_from(&listed.image_id);
    }
    if !listed.log_path.as_os_str().is_empty() {
        known.log_path.clone_from(&listed.log_path);
    }
}
