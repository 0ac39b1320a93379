//! Runs releases on a cluster, and collects the violations of promises.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use api_typed::app::{AppSpec, KeptService, ObjectId, Phase, Revision, WorkloadState};
use client_core::writes::ApiWrite;
use command_plan::{Impact, Plan};
use compose_core::Change;
use serde_json::Value;

use crate::checks::Ended;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::commands;
use crate::facts::Facts;
use crate::known_failures::KnownFailure;
use crate::project::{Project, Role};
use crate::script::{Release, Script};
use crate::violation::Violation;

/// Seconds after which a rollout and its rollback must have ended.
const MAX_ROLLOUT_SECONDS: u64 = 7200;
/// Seconds after the end of a rollout in which the last pods stop.
const STOP_SECONDS: u64 = 5;

/// Deliberate bugs, which show that the checks find them.
#[derive(Clone, Copy)]
pub struct Mutations {
    /// Changes each plan.
    pub plan: fn(&mut Plan),
    /// Changes each write of the controllers.
    pub write: fn(&mut ApiWrite),
}

/// A release that is possible now.
pub struct Prepared {
    pub facts: Facts,
    project: Project,
    /// Content of the App, and its Secrets.
    spec: AppSpec,
    secrets: Vec<Value>,
}

/// A cluster, and the developer's project.
pub struct Run<'a> {
    pub project: Project,
    /// Violations that no known failure tolerates, each once.
    pub violations: Vec<Violation>,
    /// Commands, plans, results and violations, each with its time.
    pub timeline: Vec<String>,
    cluster: Cluster,
    client: Client,
    known: &'a [KnownFailure],
    mutate_plan: fn(&mut Plan),
    /// Project of each revision.
    revisions: BTreeMap<i64, Project>,
    /// Projects of which pods may run.
    running: Vec<Project>,
    /// Plans and facts of the commands since the last rollout has ended.
    plans: Vec<Plan>,
    facts: Vec<Facts>,
    /// Services that the last rollout has applied, but not made ready.
    unfinished: Vec<String>,
    /// Data loss that was confirmed for a revision which has failed without a rollback. Its old pods may still run.
    confirmed: Vec<Impact>,
}

/// Runs a script. Returns its violations that `known` does not tolerate, and its timeline.
///
/// # Errors
/// If a release is impossible or avoided, or the cluster does something that is not modelled.
pub fn replay(
    script: &Script,
    known: &[KnownFailure],
    mutations: Mutations,
) -> Result<(Vec<Violation>, Vec<String>)> {
    let mut run = Run::new(known, mutations)?;
    for release in &script.releases {
        run.wait(release.after)?;
        let prepared = run
            .prepare(release)?
            .with_context(|| format!("`{release}` is impossible"))?;
        run.execute(release, prepared)?;
    }
    run.wait(None)?;
    Ok((run.violations, run.timeline))
}

// === impl Mutations ===

impl Default for Mutations {
    fn default() -> Self {
        Self {
            plan: |_| {},
            write: |_| {},
        }
    }
}

// === impl Run ===

impl<'a> Run<'a> {
    pub fn new(known: &'a [KnownFailure], mutations: Mutations) -> Result<Self> {
        Ok(Self {
            project: Project::default(),
            violations: Vec::new(),
            timeline: Vec::new(),
            cluster: Cluster::new(mutations.write)?,
            client: Client::default(),
            known,
            mutate_plan: mutations.plan,
            revisions: BTreeMap::new(),
            running: Vec::new(),
            plans: Vec::new(),
            facts: Vec::new(),
            unfinished: Vec::new(),
            confirmed: Vec::new(),
        })
    }

    /// Returns the project and the facts of a release. `None` if it is impossible, or a known failure avoids it.
    pub fn prepare(&self, release: &Release) -> Result<Option<Prepared>> {
        let (project, undone) = if let Some(edits) = &release.edits {
            let edited = edits
                .iter()
                .try_fold(self.project.clone(), |project, edit| {
                    edit.applied_to(&project)
                });
            let Some(project) = edited else {
                return Ok(None);
            };
            (project, None)
        } else {
            // The developer also reverts the files.
            let Some((number, spec)) = commands::undo(&self.cluster)? else {
                return Ok(None);
            };
            (
                self.revisions
                    .get(&number)
                    .context("a revision is unknown")?
                    .clone(),
                Some(spec),
            )
        };

        let mut facts = Facts::of(&self.running, &project);
        facts.add_if(undone.is_some(), "undo");
        facts.add_if(!self.plans.is_empty(), "overlap");
        facts.add_if(!self.is_sound(&project), "unsound");
        facts.add_if(
            self.last_revision()
                .is_some_and(|last| last.phase.has_failed()),
            "after-failure",
        );
        facts.add_if(
            self.cluster
                .app
                .as_ref()
                .is_some_and(|app| app.spec.rollback_to.is_some()),
            "after-undo",
        );
        for role in Role::ALL {
            let is_repeated = self
                .revisions
                .values()
                .any(|earlier| earlier.has_same(role, &project));
            facts.add_if(is_repeated, &format!("repeated.{role}"));

            for process in self.cluster.programs.processes.values() {
                let has_role = process.program.role == role;
                facts.add_if(has_role, &format!("running.{role}"));
                facts.add_if(
                    has_role && process.stops_at.is_some(),
                    &format!("stopping.{role}"),
                );
            }
        }

        let is_avoided = self.known.iter().any(|known| known.avoids(&facts));
        if is_avoided {
            return Ok(None);
        }

        let content = match undone {
            Some(spec) => Some((spec, Vec::new())),
            None => commands::translate(&self.cluster, &project)?,
        };
        Ok(content.map(|(spec, secrets)| Prepared {
            facts,
            project,
            spec,
            secrets,
        }))
    }

    /// Runs the command of a release, without waiting for its rollout.
    pub fn execute(&mut self, release: &Release, prepared: Prepared) -> Result<()> {
        let Prepared {
            facts,
            project,
            mut spec,
            secrets,
        } = prepared;
        self.project = project;

        // The developer gives up a migration that does nothing.
        spec.stop_jobs = self.cluster.programs.has_stuck_migration();
        let change = if spec.rollback_to.is_some() {
            Change::Revision(spec)
        } else {
            Change::between(self.cluster.app.as_deref(), spec)
        };
        let mut plan = commands::plan(&self.cluster, &change)?;
        (self.mutate_plan)(&mut plan);
        self.log(format!("{release}\n{}", plan.lines().join("\n")));

        let Some(spec) = change.spec() else {
            return Ok(());
        };
        self.cluster.write_app(spec, secrets)?;
        self.revisions.insert(
            self.last_revision().map_or(1, |last| last.number + 1),
            self.project.clone(),
        );
        self.running.push(self.project.clone());
        if self.plans.is_empty() {
            self.client.begin_command();
            self.cluster.replaced.clear();
        }
        plan.data_loss.append(&mut self.confirmed);
        self.plans.push(plan);
        self.facts.push(facts);
        Ok(())
    }

    /// Lets time pass until the rollout has ended, and checks its result. Returns earlier after so many `seconds`.
    pub fn wait(&mut self, seconds: Option<u64>) -> Result<()> {
        if self.plans.is_empty() {
            return Ok(());
        }

        let limit = self.cluster.store.now + seconds.unwrap_or(MAX_ROLLOUT_SECONDS);
        let has_ended = |run: &Self| {
            let phase = run.last_revision().map(|last| last.phase);
            matches!(
                phase,
                Some(Phase::Succeeded | Phase::RolledBack | Phase::Failed)
            )
        };
        if self.run_until(limit, has_ended)? {
            self.run_until(self.cluster.store.now + STOP_SECONDS, |_| false)?;
            self.end_rollout()
        } else if seconds.is_none() {
            bail!("the rollout does not end")
        } else {
            Ok(())
        }
    }

    /// Runs the cluster until a time or a condition. Returns whether the condition holds.
    fn run_until(&mut self, limit: u64, condition: fn(&Self) -> bool) -> Result<bool> {
        loop {
            let timer = self.cluster.run_until_idle()?;

            // Nothing changes until the next timer, so one request stands for those of each second until then.
            let mut violations = std::mem::take(&mut self.cluster.programs.violations);
            let failure = self
                .last_revision()
                .and_then(|last| last.message.clone())
                .unwrap_or_default();
            violations.extend(
                self.client
                    .request(&self.cluster.programs, &self.plans, &failure),
            );
            self.report(violations);

            let now = self.cluster.store.now;
            if condition(self) || now >= limit {
                return Ok(condition(self));
            }
            self.cluster.store.now = timer.map_or(limit, |timer| timer.clamp(now + 1, limit));
        }
    }

    fn end_rollout(&mut self) -> Result<()> {
        let app = self.cluster.app.clone().context("there is no App")?;
        let status = app.status.as_ref().context("the App has no status")?;
        let revision = status.revisions.last().context("the App has no revision")?;
        let message = revision.message.as_deref().unwrap_or("no message");
        self.log(format!(
            "revision {}: {:?}: {message}",
            revision.number, revision.phase
        ));

        let project = self
            .revisions
            .get(&revision.number)
            .context("a revision is unknown")?;
        // A database that hangs cannot be told from one that converts its files, so a rollback leaves it alone.
        let is_broken = |kept: &KeptService| {
            let service = Role::of(&kept.service)
                .and_then(|role| self.revisions.get(&kept.revision)?.services.get(&role));
            service.is_some_and(|service| service.behavior == "hangs" && !service.healthcheck)
        };
        // For the same reason, a revision with such a database can succeed, and be the one to return to.
        let target = KeptService {
            service: Role::Database.to_string(),
            revision: status.target_revision,
        };
        let keeps_database = status
            .kept
            .iter()
            .any(|it| Role::of(&it.service) == Some(Role::Database));
        let runs_broken =
            status.kept.iter().any(is_broken) || !keeps_database && is_broken(&target);
        let ended = Ended {
            cluster: &self.cluster,
            client: &self.client,
            revision,
            project,
            plans: &self.plans,
            unfinished: &self.unfinished,
            is_undo: app.spec.rollback_to.is_some(),
            is_rolled_back: status.target_revision != revision.number && !runs_broken,
            undoes_failure: status.revisions.iter().any(|it| {
                it.phase == Phase::Failed
                    && (status.target_revision..revision.number).contains(&it.number)
            }),
            is_sound: self.is_sound(project),
            advises_stop_jobs: status
                .conditions
                .iter()
                .any(|it| it.message.contains("--stop-jobs")),
        };
        self.report(ended.violations());

        let applied = status
            .workloads
            .iter()
            .filter(|it| it.kind == "Deployment" && it.applied_digest.is_none());
        let unready = applied
            .filter(|it| revision.phase == Phase::Failed && it.state != WorkloadState::Ready);
        self.unfinished = unready.map(|it| it.service.clone()).collect();
        // After a rollback, the status has no state for what only the failed revision has.
        let programs = &self.cluster.programs;
        let is_unfinished = |id: &&ObjectId| {
            let mut pods = programs
                .processes
                .iter()
                .filter(|(_, it)| it.program.service == id.name);
            id.kind == "Deployment"
                && status.workloads.iter().all(|it| it.name != id.name)
                && !pods.any(|(pod, _)| programs.answers(pod))
        };
        self.unfinished.extend(
            status
                .objects
                .iter()
                .filter(is_unfinished)
                .map(|id| id.name.clone()),
        );

        if revision.phase != Phase::Failed {
            self.running = Vec::from_iter(self.revisions.get(&status.target_revision).cloned());
        }
        if revision.phase == Phase::Failed && status.target_revision == revision.number {
            self.confirmed = self
                .plans
                .iter()
                .flat_map(|plan| plan.data_loss.clone())
                .collect();
        }
        self.plans.clear();
        self.facts.clear();
        Ok(())
    }

    fn last_revision(&self) -> Option<&Revision> {
        self.cluster.app.as_ref()?.status.as_ref()?.revisions.last()
    }

    /// Returns whether a project is sound, and its database is not older than any files.
    fn is_sound(&self, project: &Project) -> bool {
        let format = self
            .cluster
            .programs
            .files
            .values()
            .map(|files| files.format)
            .max();
        let database = project.services.get(&Role::Database);
        project.is_sound() && database.is_none_or(|database| Some(database.image) >= format)
    }

    fn report(&mut self, violations: Vec<Violation>) {
        for violation in violations {
            let tolerates =
                |known: &KnownFailure| self.facts.iter().any(|it| known.tolerates(&violation, it));
            if !self.violations.contains(&violation) && !self.known.iter().any(tolerates) {
                self.log(format!("VIOLATION of {violation}"));
                self.violations.push(violation);
            }
        }
    }

    fn log(&mut self, text: String) {
        self.timeline.push(format!(
            "{:5}s {}",
            self.cluster.store.now,
            text.trim().replace('\n', "\n         ")
        ));
    }
}
