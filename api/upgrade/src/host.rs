//! Decisions for one host. The installed binary is replaced only after its successor has proved to work, so that
//! every start, also after a power cut, runs a binary that works.

use std::time::Duration;

use crate::api::{Order, Phase, Progress};

/// Time for which each process of a new binary must get answers from a server without interruption.
/// The answers are the evidence. The time only lets a crash shortly after the start show.
pub const STABLE_TIME: Duration = Duration::from_secs(10);
/// Time after which a new binary that is not healthy is killed. It leaves 15 of 60 seconds for the
/// previous binary. Time in which the watcher itself could not run does not count.
///
/// A time is right here: a binary that hangs gives no evidence, and may be the very reason why no
/// server answers. The timeout only takes another path. The installed binary starts again, no pod
/// stops, and the upgrade can be repeated.
pub const TRIAL_TIMEOUT: Duration = Duration::from_secs(45);

/// What a running host does about an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Wait,
    /// Record that the host has heard of the rollout.
    Accept,
    /// Fetch the binary, unless it is the running one.
    Prepare,
    /// Restart, to try the binary.
    Restart,
}

/// What a starting process does first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Nothing.
    Run,
    /// Record [`Phase::Trying`], then start the new binary and watch it.
    Try,
    /// Record the result of a trial that was interrupted.
    Record(Phase),
}

/// Durable step of the installation of a binary that has passed its trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStep {
    /// Rename the new binary to the path of the installed one.
    Replace,
    /// Record [`Phase::Done`].
    RecordDone,
}

/// Order of the steps. The cluster version may rise as soon as the second one is done.
pub const COMMIT: [CommitStep; 2] = [CommitStep::Replace, CommitStep::RecordDone];

/// Decides about an order. A rollout that is done or has failed is never tried again.
pub fn on_order(progress: Option<&Progress>, order: &Order) -> Action {
    let Some(progress) = progress else {
        return Action::Accept;
    };
    match progress.phase {
        Phase::Restarting | Phase::Trying => Action::Wait,
        _ if progress.rollout != order.rollout => Action::Accept,
        Phase::Downloading(_) => Action::Prepare,
        Phase::Prepared if order.may_restart => Action::Restart,
        Phase::Prepared | Phase::Done | Phase::Failed(_) => Action::Wait,
    }
}

/// Decides at the start of a process. `is_replaced` says whether this process runs the binary of the rollout, and
/// [`CommitStep::Replace`] has installed it.
pub fn on_start(phase: &Phase, is_replaced: impl FnOnce() -> bool) -> Start {
    match phase {
        Phase::Restarting => Start::Try,
        Phase::Trying if is_replaced() => Start::Record(Phase::Done),
        // The new binary may have brought the host down.
        Phase::Trying => Start::Record(Phase::Failed(
            "the host or the service stopped during the trial".to_owned(),
        )),
        Phase::Downloading(_) | Phase::Prepared | Phase::Done | Phase::Failed(_) => Start::Run,
    }
}

/// Returns the result of a trial that no watcher runs, and so would never end. `None` if no trial is due. For
/// `is_replaced`, see [`on_start`].
pub fn on_unwatched(phase: &Phase, is_replaced: impl FnOnce() -> bool) -> Option<Phase> {
    let reason = match phase {
        Phase::Restarting => "the trial could not start",
        Phase::Trying if is_replaced() => return Some(Phase::Done),
        Phase::Trying => "the trial could not start, or its result could not be saved",
        Phase::Downloading(_) | Phase::Prepared | Phase::Done | Phase::Failed(_) => return None,
    };
    Some(Phase::Failed(format!("{reason}; see the log of the host")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rollout_is_tried_once() {
        let failed = Phase::Failed(String::new());
        for (rollout, phase, may_restart, expected) in [
            ("1", Phase::Downloading(None), true, Action::Prepare),
            ("1", Phase::Prepared, false, Action::Wait),
            ("1", Phase::Prepared, true, Action::Restart),
            ("1", failed.clone(), true, Action::Wait),
            ("1", Phase::Done, true, Action::Wait),
            ("0", failed, true, Action::Accept),
            ("0", Phase::Prepared, true, Action::Accept),
            ("0", Phase::Trying, true, Action::Wait),
        ] {
            let progress = Progress {
                rollout: rollout.to_owned(),
                phase,
            };
            let order = Order {
                rollout: "1".to_owned(),
                may_restart,
                ..Order::default()
            };
            assert_eq!(on_order(Some(&progress), &order), expected, "{progress:?}");
        }
    }

    #[test]
    fn trial_without_a_watcher_ends() {
        for (phase, is_replaced) in [
            (Phase::Restarting, false),
            (Phase::Restarting, true),
            (Phase::Trying, false),
        ] {
            assert!(
                matches!(on_unwatched(&phase, || is_replaced), Some(Phase::Failed(_))),
                "{phase:?}"
            );
        }
        assert_eq!(on_unwatched(&Phase::Trying, || true), Some(Phase::Done));
        assert_eq!(on_unwatched(&Phase::Prepared, || true), None);
    }
}
