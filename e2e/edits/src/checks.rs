//! The checks of docs/reference/app-rules.md and docs/promises.md.
//!
//! A check compares what the project declares with what the containers and the client experienced. Of
//! Orlop's own opinion, it reads only what a user sees: plans, phases and messages.

mod promises;
mod rollbacks;
mod services;
mod tasks;

use std::fmt;

use anyhow::Result;

use crate::episode::Episode;

/// A check. Its error describes the violation.
type Check = fn(&Episode) -> Result<()>;

/// All checks, each with the rule or promise that it belongs to.
const CHECKS: &[(&str, Check)] = &[
    ("Rule 1", services::service_runs),
    ("Rule 1", services::exited_service_starts_only_on_request),
    ("Rule 2", tasks::task_runs_in_each_deployment),
    ("Rule 2", tasks::task_does_not_run_in_rollback),
    ("Rule 2", tasks::running_task_is_not_stopped),
    ("Rule 2", tasks::next_release_waits_for_task),
    ("Rule 3", services::writer_is_stopped_first),
    ("Rule 3", services::writer_keeps_host_name),
    ("Rule 4", rollbacks::failed_release_is_rolled_back),
    ("Rule 4", rollbacks::everything_else_returns),
    ("Rule 4", rollbacks::started_image_stays),
    ("Rule 4", rollbacks::plan_names_staying_image),
    ("Rule 4", rollbacks::deadline_stops_no_conversion),
    ("Rule 5", services::deadline_is_five_minutes),
    ("Rule 5", services::ready_service_answers),
    ("Rule 6", services::every_volume_is_kept),
    ("Data", promises::only_announced_writes_are_lost),
    ("Uptime", promises::only_announced_requests_fail),
    ("Uptime", promises::outage_ends),
    ("Result", promises::successful_release_runs),
    ("Result", promises::sound_release_succeeds),
    ("Plan", promises::plan_names_replaced_pods),
];

/// Violation of a rule or a promise.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Violation {
    /// Name of the rule or the promise.
    pub rule: &'static str,
    /// Description. It omits names and times, so that shrinking a script does not change it.
    pub text: String,
}

/// Runs all checks.
pub fn violations(episode: &Episode) -> Vec<Violation> {
    let mut violations = Vec::new();
    for &(rule, check) in CHECKS {
        if let Err(error) = check(episode) {
            violations.push(Violation {
                rule,
                text: error.to_string(),
            });
        }
    }
    violations
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.text)
    }
}
