//! Decides whether a deployment is a revision of its App.

use api_typed::app::{App, AppSpec, WorkloadState};

/// Change that a deployment makes to its App.
#[derive(Debug, PartialEq)]
pub enum Change {
    /// The App has the content already.
    None,
    /// The App gets other content.
    Revision(AppSpec),
    /// The content has failed in the last revision, or a Job of it since then, and is tried again.
    Retry(AppSpec),
}

// === impl Change ===

impl Change {
    /// Returns the change that gives an App the content of `spec`.
    pub fn between(app: Option<&App>, spec: AppSpec) -> Self {
        let Some(app) = app else {
            return Self::Revision(spec);
        };
        let spec = AppSpec {
            retry: app.spec.retry,
            ..spec
        };
        // Dropping `rollbackTo` alone is no change. It would run the Jobs of older manifests.
        if spec
            != (AppSpec {
                rollback_to: None,
                ..app.spec.clone()
            })
        {
            return Self::Revision(spec);
        }
        let last = app
            .status
            .as_ref()
            .and_then(|status| status.revisions.last());
        let mut workloads = app.status.iter().flat_map(|status| &status.workloads);
        let has_dead_job = workloads.any(|workload| workload.state == WorkloadState::Failed);
        if last.is_some_and(|last| {
            (last.phase.has_failed() || has_dead_job) && last.digest == app.spec.digest()
        }) {
            return Self::Retry(AppSpec {
                retry: Some(spec.retry.unwrap_or(0).wrapping_add(1)),
                ..spec
            });
        }
        Self::None
    }

    /// Returns the specification to write.
    pub fn spec(&self) -> Option<&AppSpec> {
        match self {
            Self::None => None,
            Self::Revision(spec) | Self::Retry(spec) => Some(spec),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn app(spec: &AppSpec, status: Value) -> App {
        serde_json::from_value(
            json!({"metadata": {"name": "shop"}, "spec": spec, "status": status}),
        )
        .unwrap()
    }

    fn spec(name: &str) -> AppSpec {
        AppSpec {
            objects: vec![json!({"kind": "Service", "metadata": {"name": name}})],
            ..AppSpec::default()
        }
    }

    fn change(current: &AppSpec, phase: &str, next: &str) -> Change {
        let status =
            json!({"revisions": [{"number": 1, "digest": current.digest(), "phase": phase}]});
        Change::between(Some(&app(current, status)), spec(next))
    }

    #[test]
    fn same_content_is_a_revision_only_after_a_failure() {
        let retried = |name, retry| AppSpec {
            retry: Some(retry),
            ..spec(name)
        };
        assert_eq!(
            Change::between(None, spec("a")),
            Change::Revision(spec("a"))
        );
        for phase in ["Progressing", "Observing", "Succeeded"] {
            assert_eq!(change(&retried("a", 1), phase, "a"), Change::None);
        }
        for phase in ["RollingBack", "RolledBack", "Failed"] {
            assert_eq!(
                change(&retried("a", 1), phase, "a"),
                Change::Retry(retried("a", 2))
            );
        }
        assert_eq!(
            change(&retried("a", 1), "Failed", "b"),
            Change::Revision(retried("b", 1))
        );
    }

    #[test]
    fn job_that_has_failed_is_started_again() {
        let revisions = json!([{"number": 1, "digest": spec("a").digest(), "phase": "Succeeded"}]);
        let app = app(
            &spec("a"),
            json!({"revisions": revisions, "workloads": [{"state": "Failed"}]}),
        );
        assert!(matches!(
            Change::between(Some(&app), spec("a")),
            Change::Retry(_)
        ));
    }

    #[test]
    fn next_revision_after_an_undo_runs_jobs() {
        let undone = AppSpec {
            rollback_to: Some(1),
            ..spec("a")
        };
        assert_eq!(change(&undone, "Succeeded", "a"), Change::None);
        assert_eq!(
            change(&undone, "Succeeded", "b"),
            Change::Revision(spec("b"))
        );
    }
}
