//! Relist, as by the kubelet's PLEG: merges a runtime listing into the known state. Listings may be stale: they can add
//! containers and advance states, but only remove containers that were known before the listing started.

use api_typed::pod::container_statuses;
use cri::{ContainerState, ContainerStatus, SandboxStatus};
use jiff::Timestamp;

use super::container::{Instance, NOT_LOCATED};
use super::status::container_id;
use super::{PodStateMachine, PodWorkerState, RuntimePodStatus};
use crate::pod;

impl PodStateMachine {
    pub(super) fn relisted(&mut self, relist: RuntimePodStatus, now: Timestamp) {
        // If the clock was set back during the listing, it is unknown what the listing should contain.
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
            match listed.iter().find(|it| it.id == known.status.id) {
                Some(it) if known.since <= began => known.status.ready = it.ready,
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
                match listed.iter().find(|it| it.id == known.status.id) {
                    Some(it) if rank(&it.state) > rank(&known.status.state) => {
                        update_status(&mut known.status, it);
                        if rank(&it.state) == 2 {
                            managed.reset_phases();
                        }
                    }
                    None if known.since < began && rank(&known.status.state) < 2 => {
                        managed.mark_killed(NOT_LOCATED, now);
                    }
                    _ => {}
                }
            }
            if !restoring {
                continue;
            }
            let name = managed.name.clone();
            for status in listed.iter().filter(|it| *it.name == *name) {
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
        for api in container_statuses(&pod).chain(ephemeral) {
            let Some(managed) = self.containers.iter_mut().find(|it| *it.name == *api.name) else {
                continue;
            };
            if managed.current.is_none() {
                managed.restore_from_status(api, now);
            }
            managed.resize.restore(api, &self.actuated_total);
            if managed.current.as_ref().and_then(container_id) == api.container_id {
                managed.user = api.user.as_ref().and_then(|user| user.linux.clone());
            }
            let count = u32::try_from(api.restart_count).unwrap_or(0);
            managed.next_attempt = managed.next_attempt.max(count);
            if api.started == Some(true) {
                managed
                    .probe_workers
                    .iter_mut()
                    .for_each(|worker| worker.restore(api.ready, now));
            }
            managed.update_readiness();
        }
        // Containers that still run get their grace period.
        self.had_finished &= !self.containers.iter().any(|managed| managed.is_running());
        self.state = if self.had_finished {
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
            .filter(|it| it.status.ready)
            .map(|it| it.status.id.clone());
        for managed in &mut self.containers {
            let Some(known) = &managed.current else {
                continue;
            };
            if Some(&known.status.sandbox) != current_sandbox.as_ref()
                && rank(&known.status.state) < 2
            {
                managed.mark_killed(NOT_LOCATED, now);
            }
        }
    }
}

fn rank(state: &ContainerState) -> u8 {
    match state {
        ContainerState::Created => 0,
        ContainerState::Running { .. } => 1,
        ContainerState::Exited { .. } => 2,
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
