//! Summaries of the status of an App, for `rollout`, `status`, `why` and `plan`.

use super::{App, AppStatus, Phase, WorkloadState};
use crate::object::Object as _;

impl App {
    /// Returns the command that returns images and data together.
    pub fn undo_with_data_command(&self) -> String {
        format!(
            "orlop rollout undo app/{} -n {} --with-data",
            self.name(),
            self.namespace()
        )
    }

    /// Returns [`Self::undo_with_data_command`] if the last revision has failed, and an image that
    /// stays prevents a working rollback.
    pub fn way_back(&self) -> Option<String> {
        let last = self.status.as_ref()?.revisions.last()?;
        if last.phase == Phase::Failed && last.stopped_for.is_some() {
            Some(self.undo_with_data_command())
        } else {
            None
        }
    }
}

impl AppStatus {
    /// Returns what has become of the last revision, if it has failed:
    /// `revision 3 has failed (Crashed): …`.
    pub fn failure(&self) -> Option<String> {
        let last = self
            .revisions
            .last()
            .filter(|last| last.phase.has_failed())?;
        let reason = last
            .reason
            .as_ref()
            .map(|reason| format!(" ({reason})"))
            .unwrap_or_default();
        let details = last
            .message
            .as_ref()
            .map(|message| format!(": {message}"))
            .unwrap_or_default();

        let target = self.target_revision;
        let outcome = match last.phase {
            Phase::RollingBack => format!("rolling back to revision {target}"),
            Phase::RolledBack => format!("rolled back to revision {target}"),
            _ if target == last.number => "not rolled back".to_owned(),
            _ => format!("the rollback to revision {target} has failed too"),
        };
        let outcomes: Vec<String> = [outcome].into_iter().chain(self.kept_services()).collect();
        Some(format!(
            "revision {} has failed{reason}{details}; {}",
            last.number,
            outcomes.join("; ")
        ))
    }

    /// Returns a sentence for each image that an automatic rollback has left in place.
    pub fn kept_services(&self) -> impl Iterator<Item = String> {
        self.kept.iter().map(|kept| {
            format!(
                "{} keeps the image of revision {}, which may have converted its data",
                kept.service, kept.revision
            )
        })
    }

    /// Returns why a Service of the App selects no pod, if that is expected: its workload is
    /// `Waiting`, or is a Job that has `Completed`. `service` is its
    /// [`SERVICE_LABEL`](super::SERVICE_LABEL).
    pub fn state_without_pods(&self, service: Option<&str>) -> Option<WorkloadState> {
        let is_progressing = self.phase == Some(Phase::Progressing);
        let own = self
            .workloads
            .iter()
            .filter(|workload| service.is_none_or(|name| name == workload.service));
        own.map(|workload| workload.state)
            .find(|state| match state {
                WorkloadState::Waiting => is_progressing,
                WorkloadState::Completed => service.is_some(),
                _ => false,
            })
    }
}
