//! Checks at the end of a rollout: the promise Result, and whether the plan was exact.

use std::collections::BTreeSet;

use api_typed::app::{DEPENDS_ON, Phase, Revision};
use command_plan::{Action, Plan, Step};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::programs::Program;
use crate::project::{Project, Role};
use crate::violation::{Promise, Violation};

/// Fields in the steps of a plan that are not those of pods.
const WORKLOAD_FIELDS: [&str; 8] = [
    DEPENDS_ON,
    "annotations",
    "maxSurge",
    "maxUnavailable",
    "minReadySeconds",
    "rollingUpdate",
    "type",
    "backoffLimit",
];

/// A rollout that has ended.
pub struct Ended<'a> {
    pub cluster: &'a Cluster,
    pub client: &'a Client,
    pub revision: &'a Revision,
    pub project: &'a Project,
    /// Plans of its command, and of those that it has overlapped.
    pub plans: &'a [Plan],
    /// Services whose update an earlier plan has named, and that had not become ready when its revision failed.
    pub unfinished: &'a [String],
    pub is_undo: bool,
    /// Whether the App has tried to return to an earlier revision.
    pub is_rolled_back: bool,
    /// Whether that also undoes an earlier revision which has failed without a rollback.
    pub undoes_failure: bool,
    /// Whether the project can run on the files that there are.
    pub is_sound: bool,
    /// Whether the App says that it waits for a Job, and how to stop that.
    pub advises_stop_jobs: bool,
}

impl Ended<'_> {
    pub fn violations(&self) -> Vec<Violation> {
        let mut violations = self.check_plan();
        if self.revision.phase == Phase::Succeeded {
            violations.extend(
                Role::ALL
                    .into_iter()
                    .filter_map(|role| self.check_service(role)),
            );
            violations.extend(self.check_migration());
        } else if self.is_sound {
            let reason = self.revision.reason.as_deref().unwrap_or("no reason");
            let workload = self
                .revision
                .workload
                .as_deref()
                .and_then(|it| Role::of(it.split_once('/')?.1));
            let workload = workload.map_or("the App", Role::name);
            violations.push(
                Promise::Result.violated(format!("a sound release fails: {reason} of {workload}")),
            );
        }

        // An interruption ends, also if it was announced, unless there is only a broken revision to run.
        let must_serve = self.is_sound || self.is_rolled_back;
        // Only the user may stop a database under a migration, which the rollback of its rename would have to do.
        let needs_user = self.advises_stop_jobs && self.cluster.programs.has_stuck_migration();
        // A web service that starts while its database is gone does not get ready either.
        let mut deleted = self
            .plans
            .iter()
            .flat_map(|plan| &plan.steps)
            .filter(|it| it.action == Action::Delete);
        let is_database_deleted =
            deleted.any(|it| Role::of(&it.object.name) == Some(Role::Database));
        let is_excused =
            |role: &Role| needs_user && (*role == Role::Database || is_database_deleted);
        let outage = self.client.outage.filter(|role| !is_excused(role));
        if let Some(role) = outage.filter(|_| self.client.was_served && must_serve) {
            violations
                .push(Promise::Uptime.violated(format!("{role} stays down after the rollout")));
        }
        violations
    }

    fn programs(&self, role: Role) -> impl Iterator<Item = &Program> {
        let processes = self.cluster.programs.processes.values();
        processes
            .map(|process| &process.program)
            .filter(move |program| program.role == role)
    }

    /// Checks that a service runs as the project says, and nothing else of its role.
    fn check_service(&self, role: Role) -> Option<Violation> {
        let violated =
            |text| Some(Promise::Result.violated(format!("a revision has succeeded, but {text}")));
        let Some(service) = self.project.services.get(&role) else {
            // A rollback lets a migration end.
            let may_run = role == Role::Migration && self.is_undo;
            return self
                .programs(role)
                .next()
                .filter(|_| !may_run)
                .and(violated(format!("{role} still runs")));
        };

        let name = service.name(role);
        let is_reported = self
            .revision
            .message
            .as_ref()
            .is_some_and(|it| it.contains(&format!("/{name}")));
        if role == Role::Migration || is_reported {
            return None;
        }
        let is_current = |program: &Program| {
            program.service == name
                && program.image == service.image(role)
                && program.arguments == self.project.command(role, service)
                && program.has_variables == (service.variable > 0)
        };
        match self.programs(role).collect::<Vec<_>>()[..] {
            [program] if is_current(program) => None,
            [] => violated(format!("{role} does not run")),
            _ => violated(format!("another revision of {role} runs")),
        }
    }

    /// Checks that the migration has run on the files of the database. An undo runs none.
    fn check_migration(&self) -> Option<Violation> {
        let migration = self
            .project
            .services
            .get(&Role::Migration)
            .filter(|_| !self.is_undo)?;
        // Without a condition, the user has not asked to wait for its end.
        if migration.plain && self.programs(Role::Migration).next().is_some() {
            return None;
        }

        let directory = self.programs(Role::Database).next()?.directory.as_ref()?;
        let files = self.cluster.programs.files.get(directory)?;
        let text = "a revision has succeeded, but its migration has not run on the volume in use";
        (!files.migrations.contains(&migration.image)).then(|| Promise::Result.violated(text))
    }

    fn check_plan(&self) -> Vec<Violation> {
        let steps = self.plans.iter().flat_map(|plan| &plan.steps);
        let workloads: Vec<&Step> = steps.filter(|step| replaces_pods(step)).collect();
        let named: BTreeSet<&String> = workloads.iter().map(|step| &step.object.name).collect();
        let violated = |name: &str, text| {
            let role = Role::of(name).map_or(name, |role| role.name());
            Promise::Plan.violated(format!("{text} ({role})"))
        };

        let is_announced = |name: &String| named.contains(name) || self.unfinished.contains(name);
        let unnamed = self
            .cluster
            .replaced
            .iter()
            .filter(|name| !is_announced(name) && !self.undoes_failure);
        let mut violations: Vec<_> = unnamed
            .map(|name| violated(name, "pods are replaced that the plan does not name"))
            .collect();

        // A rollout that fails or is superseded stops early. A Job may have no pod to delete, and an undo runs none.
        if self.revision.phase == Phase::Succeeded && self.plans.len() == 1 {
            let is_exempt = |it: &Step| {
                it.object.kind == "Job" && (self.is_undo || it.action == Action::Delete)
            };
            let kept = workloads
                .iter()
                .filter(|step| !is_exempt(step))
                .map(|step| &step.object.name);
            let kept = kept.filter(|name| !self.cluster.replaced.contains(*name));
            violations.extend(
                kept.map(|name| violated(name, "the plan names pods that are not replaced")),
            );
        }
        violations
    }
}

fn replaces_pods(step: &Step) -> bool {
    match (step.object.kind.as_str(), step.action) {
        ("Deployment", Action::Update) => step
            .fields
            .iter()
            .any(|it| !WORKLOAD_FIELDS.contains(&it.as_str())),
        ("Deployment" | "Job", Action::Create | Action::Run | Action::Delete) => true,
        _ => false,
    }
}
