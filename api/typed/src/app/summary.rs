//! Summaries of the status of an App, for `rollout`, `status`, `why` and `plan`.

use super::{AppStatus, KeptService, Phase, WorkloadState};

impl AppStatus {
    /// Returns what has become of the last revision, if it has failed: `revision 3 has failed (Crashed): …`.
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

    /// Returns a sentence for each service that an automatic rollback has left alone.
    pub fn kept_services(&self) -> impl Iterator<Item = String> {
        self.kept.iter().map(|KeptService { service, revision }| {
            format!(
                "{service} stays at revision {revision}, because it has started with its data there"
            )
        })
    }

    /// Returns why a Service of the App selects no pod, if that is expected: its workload is `Waiting`, or is a Job
    /// that has `Completed`. `service` is its [`SERVICE_LABEL`](super::SERVICE_LABEL).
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
