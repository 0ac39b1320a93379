//! The action `RestartAllContainers` of a restart rule (KEP-5532): kills all containers, and starts
//! them again from the first init container on. Sandbox, IP address and volumes stay.

use api_typed::condition::{self, HasConditions as _};
use api_typed::pod::container_statuses;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;

use super::PodStateMachine;
use super::container::ContainerType;
use super::status::container_id;
use crate::pod;

const ACTION: &str = "RestartAllContainers";
const CONDITION: &str = "AllContainersRestarting";
/// Reason of a container that waits for its restart, as in the kubelet.
pub(super) const WAITING_REASON: &str = "RestartingAllContainers";
pub(super) const WAITING_MESSAGE: &str =
    "The container is removed because RestartAllContainers in place";

impl PodStateMachine {
    /// Returns the index of a container whose exit code matches a rule that restarts all
    /// containers.
    pub(super) fn find_restart_all_trigger(&self) -> Option<usize> {
        for (index, managed) in self.containers.iter().enumerate() {
            if managed.superseded || managed.restarts_for_resize {
                continue;
            }
            if let Some(spec) = managed.spec(&self.pod)
                && let Some((exit_code, _)) = managed.exited()
                && pod::restart_rule_action(spec, exit_code) == Some(ACTION)
            {
                return Some(index);
            }
        }
        None
    }

    /// Stops all containers without their grace period and hooks. Returns whether all have stopped.
    pub(super) fn stop_all_for_restart(&mut self, now: Timestamp) -> bool {
        self.restarting_all = false;
        for index in 0..self.containers.len() {
            let managed = &mut self.containers[index];
            if managed.role == ContainerType::Ephemeral {
                continue;
            }

            managed.superseded = managed.current.is_some();
            managed.probe_workers.clear();
            managed.update_readiness();

            // A container that is being created or started is stopped when that action has ended.
            let is_starting = managed.start_phase.is_in_flight();
            let has_process = managed.may_have_process();
            self.restarting_all |= is_starting || has_process;
            if has_process && !is_starting {
                // The deadline is now, and endpoints are not drained.
                self.stop_container(index, now, None, now);
            }
        }
        !self.restarting_all
    }

    /// Continues a restart that a previous agent has begun, according to the pod's status.
    pub(super) fn restore_restart_all(&mut self) {
        self.restarting_all = self.pod.true_condition(CONDITION).is_some();
        for reported in container_statuses(&self.pod) {
            let reason = reported
                .state
                .as_ref()
                .and_then(|state| state.waiting.as_ref()?.reason.as_deref());
            for managed in self
                .containers
                .iter_mut()
                .filter(|managed| *managed.name == *reported.name)
            {
                managed.superseded = reason == Some(WAITING_REASON)
                    && managed.current.as_ref().and_then(container_id) == reported.container_id;
            }
        }
    }

    /// Sets the condition `AllContainersRestarting`, if the pod has a rule with this action.
    pub(super) fn set_restart_all_condition(
        &self,
        conditions: &mut Vec<PodCondition>,
        phase: &str,
        now: Timestamp,
    ) {
        let mut rules = pod::all_containers(&self.pod)
            .flat_map(|spec| spec.restart_policy_rules.iter().flatten());
        if !rules.any(|rule| rule.action == ACTION) {
            return;
        }

        let (is_true, reason, message) = match phase {
            "Succeeded" => (false, Some("PodCompleted"), None),
            "Failed" => (false, Some("PodFailed"), None),
            _ if self.restarting_all => (
                true,
                Some("RestartAllContainersStarted"),
                Some("container exited with restart policy rule"),
            ),
            _ => (false, None, None),
        };
        condition::set_last(
            conditions,
            self.new_condition(CONDITION, is_true, reason, message),
            now,
        );
    }
}
