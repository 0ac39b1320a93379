//! Runs the state machine of one pod: processes all pending events, then sends one status update.

use std::sync::Arc;
use std::time::Duration;

use client_core::clock::ClockReading;
use k8s_openapi::api::core::v1::Pod;

use crate::lifecycle::{PodAction, PodEvent, PodWorkerState};
use crate::{PodStateMachine, saturating_time};

/// Host of a pod state machine: a task of the node agent, or a simulator.
pub trait PodWorker {
    /// Calls `access` with the state machine. The machine is never borrowed while an action is
    /// executed, so the executor may access it.
    fn with_machine<T>(&self, access: impl FnOnce(&mut PodStateMachine) -> T) -> T;

    /// Takes the pending events, in order.
    fn take_events(&self) -> Vec<PodEvent>;

    /// Reads the wall clock and the monotonic clock.
    fn now(&self) -> ClockReading;

    /// Starts an action without blocking. Its result may already be pending when this returns.
    fn start_action(&self, pod: &Arc<Pod>, action: PodAction);

    /// Processes these events and any that arrive while actions are started, then sends one status
    /// update for the final state instead of one per step.
    ///
    /// Returns the state of the pod, and the time until the machine needs the next
    /// [`PodEvent::Tick`].
    fn sync_pod(&self, mut events: Vec<PodEvent>) -> (PodWorkerState, Option<Duration>) {
        while !events.is_empty() {
            let (pod, actions) = self.with_machine(|machine| {
                for event in events {
                    let now = self.now();
                    machine.observe_clock(now);
                    machine.apply_event(event, now.wall);
                }
                (machine.pod().clone(), take_actions(machine))
            });
            for action in actions {
                self.start_action(&pod, action);
            }
            events = self.take_events();
        }

        let (pod, actions, state, wake) = self.with_machine(|machine| {
            let now = self.now();
            machine.observe_clock(now);
            machine.flush_status(now.wall);
            let wake = machine
                .poll_timeout()
                .map(|at| saturating_time::saturating_since(now.wall, at));
            (
                machine.pod().clone(),
                take_actions(machine),
                machine.state(),
                wake,
            )
        });
        for action in actions {
            self.start_action(&pod, action);
        }
        (state, wake)
    }
}

fn take_actions(machine: &mut PodStateMachine) -> Vec<PodAction> {
    std::iter::from_fn(|| machine.poll_action()).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use jiff::Timestamp;
    use k8s_openapi::api::core::v1::{Container, PodSpec};

    use super::*;
    use crate::lifecycle::{NodeSettings, RuntimePodStatus};

    /// Worker that reports mounted volumes immediately, and completes no other action.
    struct FakeWorker {
        machine: RefCell<PodStateMachine>,
        pending: RefCell<Vec<PodEvent>>,
        started: RefCell<Vec<PodAction>>,
    }

    impl PodWorker for FakeWorker {
        fn with_machine<T>(&self, with: impl FnOnce(&mut PodStateMachine) -> T) -> T {
            with(&mut self.machine.borrow_mut())
        }

        fn take_events(&self) -> Vec<PodEvent> {
            self.pending.take()
        }

        fn now(&self) -> ClockReading {
            ClockReading {
                moment: Duration::ZERO,
                wall: Timestamp::UNIX_EPOCH,
            }
        }

        fn start_action(&self, _: &Arc<Pod>, action: PodAction) {
            assert!(self.machine.try_borrow().is_ok(), "the machine is borrowed");
            if matches!(action, PodAction::MountVolumes) {
                self.pending
                    .borrow_mut()
                    .push(PodEvent::VolumesMounted(Ok(())));
            }
            self.started.borrow_mut().push(action);
        }
    }

    #[test]
    fn immediate_results_are_processed_before_the_status_update() {
        let spec = PodSpec {
            containers: vec![Container {
                name: "app".into(),
                ..Container::default()
            }],
            ..PodSpec::default()
        };
        let pod = Pod {
            spec: Some(spec),
            ..Pod::default()
        };
        let settings = Arc::new(NodeSettings {
            host_ips: Vec::new(),
        });
        let machine = PodStateMachine::new(Arc::new(pod), settings, Timestamp::UNIX_EPOCH);
        let worker = FakeWorker {
            machine: RefCell::new(machine),
            pending: RefCell::default(),
            started: RefCell::default(),
        };
        let empty = RuntimePodStatus {
            began: Timestamp::UNIX_EPOCH,
            sandboxes: Vec::new(),
            containers: Vec::new(),
        };
        let (state, _) = worker.sync_pod(vec![PodEvent::Relisted(empty)]);
        assert_eq!(state, PodWorkerState::Syncing);
        let started = worker.started.borrow();
        let position = |predicate: fn(&PodAction) -> bool| started.iter().position(predicate);
        let mounted = position(|action| matches!(action, PodAction::MountVolumes));
        let sandbox = position(|action| matches!(action, PodAction::RunSandbox { .. }));
        let patched = position(|action| matches!(action, PodAction::PatchStatus(_)));
        assert!(
            mounted < sandbox && sandbox < patched && mounted.is_some(),
            "{started:?}"
        );
        let patches = started
            .iter()
            .filter(|action| matches!(action, PodAction::PatchStatus(_)));
        assert_eq!(patches.count(), 1);
    }
}
