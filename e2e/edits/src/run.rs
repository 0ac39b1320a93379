//! Runs steps on a cluster, and the checks after each episode.

use anyhow::{Context as _, Result, ensure};
use api_typed::app::{Phase, Revision};
use client_core::writes::ApiWrite;
use command_plan::Plan;
use serde_json::Value;

use crate::checks::{self, Violation};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::commands::{self, Command};
use crate::edits;
use crate::episode::{Episode, Record};
use crate::programs::Moment;
use crate::project::Project;
use crate::script::{Action, Script, Step};

/// Seconds after which the cluster must have settled.
const MAX_EPISODE_SECONDS: u64 = 7200;
/// Seconds for which a settled cluster is watched.
const QUIET_SECONDS: u64 = 5;
/// The same if a release has failed, because the release can resume.
const RESUME_SECONDS: u64 = 60;
/// The same if a program can still recover, which may take a whole backoff.
const RECOVERY_SECONDS: u64 = 400;

/// Deliberate bugs, which show that the checks can fail.
#[derive(Clone, Copy)]
pub struct Mutations {
    /// Changes each Compose file before Orlop reads it.
    pub file: fn(&mut Value),
    /// Changes each plan.
    pub plan: fn(&mut Plan),
    /// Changes the `spec` of the App in each write of a command.
    pub spec: fn(&mut Value),
    /// Changes each write of the controllers.
    pub write: fn(&mut ApiWrite),
}

/// Result of a run.
pub struct Outcome {
    /// The steps that were executed.
    pub script: Script,
    /// Violations, each once.
    pub violations: Vec<Violation>,
    /// Steps, plans, containers and phases, each with its time.
    pub timeline: Vec<String>,
}

/// A cluster, and the developer's project.
pub struct Run {
    pub project: Project,
    cluster: Cluster,
    client: Client,
    mutations: Mutations,
    script: Script,
    records: Vec<Record>,
    /// Beginning of the episode that has not ended.
    began: Option<Moment>,
    violations: Vec<Violation>,
}

/// Runs a script.
///
/// # Errors
/// If the cluster cannot be set up.
pub fn replay(script: &Script, mutations: Mutations) -> Result<Outcome> {
    let mut run = Run::new(mutations)?;
    let result = run.follow(script);
    Ok(run.finish(result))
}

// === impl Mutations ===

impl Default for Mutations {
    fn default() -> Self {
        Self {
            file: |_| {},
            plan: |_| {},
            spec: |_| {},
            write: |_| {},
        }
    }
}

// === impl Run ===

impl Run {
    pub fn new(mutations: Mutations) -> Result<Self> {
        Ok(Self {
            project: Project::default(),
            cluster: Cluster::new(mutations.write)?,
            client: Client::default(),
            mutations,
            script: Script::default(),
            records: Vec::new(),
            began: None,
            violations: Vec::new(),
        })
    }

    pub fn has_violations(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Ends the run. An error is a violation too, so that its script can be shrunk.
    pub fn finish(mut self, result: Result<()>) -> Outcome {
        if let Err(error) = result {
            self.report(Violation {
                rule: "Run",
                text: format!("{error:#}"),
            });
        }
        Outcome {
            script: self.script,
            violations: self.violations,
            timeline: self.cluster.programs.timeline,
        }
    }

    fn follow(&mut self, script: &Script) -> Result<()> {
        for step in &script.steps {
            self.wait(step.after)?;
            ensure!(self.execute(step)?, "`{step}` is impossible");
        }
        self.wait(None)
    }

    /// Begins a step, without waiting for its effects. Returns whether the step is possible.
    pub fn execute(&mut self, step: &Step) -> Result<bool> {
        self.script.steps.push(step.clone());
        let command = self.prepare(&step.action)?;
        let is_possible = match step.action {
            Action::Evict(role) => self.cluster.evict(role)?,
            Action::Quit(role) => self.cluster.programs.exit(role, 0),
            Action::Fail(role) => self.cluster.programs.exit(role, 1),
            _ => command.is_some(),
        };
        if !is_possible {
            self.script.steps.pop();
            return Ok(false);
        }

        let mut record = Record {
            action: step.action.clone(),
            moment: self.cluster.programs.log(&step.to_string()),
            project: self.project.clone(),
            plan: Plan::default(),
            revision: None,
            stops_jobs: false,
            closed: None,
        };
        if let Some(command) = command {
            self.send(command, &mut record)?;
        }
        if self.began.is_none() {
            self.began = Some(record.moment);
            self.client.begin_episode();
        }
        self.records.push(record);
        Ok(true)
    }

    /// Returns the command of an action. `None` for an incident, or if the command is impossible.
    fn prepare(&self, action: &Action) -> Result<Option<Command>> {
        match action {
            Action::Deploy(edits) => match edits::apply(&self.project, edits) {
                Some(project) => commands::deploy(&self.cluster, project, self.mutations.file),
                None => Ok(None),
            },
            Action::Undo => commands::undo(&self.cluster, &self.records),
            Action::Restart(role) => commands::restart(&self.cluster, &self.records, *role),
            Action::Evict(_) | Action::Quit(_) | Action::Fail(_) => Ok(None),
        }
    }

    /// Shows the plan of a command, and writes the App.
    fn send(&mut self, command: Command, record: &mut Record) -> Result<()> {
        record.plan = commands::plan(&self.cluster, &command.change)?;
        (self.mutations.plan)(&mut record.plan);
        for line in record.plan.lines() {
            self.cluster.programs.log(&format!("  | {line}"));
        }

        if !matches!(record.action, Action::Restart(_)) {
            self.project = command.project.clone();
        }
        record.project = command.project;
        if let Some(spec) = command.change.spec() {
            record.revision = Some(self.last_revision().map_or(1, |last| last.number + 1));
            record.stops_jobs = spec.stop_jobs;

            let mut spec = serde_json::to_value(spec)?;
            (self.mutations.spec)(&mut spec);
            self.cluster.write_app(spec, command.secrets)?;
        }
        Ok(())
    }

    /// Lets time pass until the cluster has settled, and runs the checks. Returns earlier, and without
    /// checks, after so many `seconds`.
    pub fn wait(&mut self, seconds: Option<u64>) -> Result<()> {
        let Some(began) = self.began else {
            return Ok(());
        };
        let limit = self.cluster.store.now + seconds.unwrap_or(MAX_EPISODE_SECONDS);
        let mut quiet_since = self.cluster.store.now;
        let mut was_busy = false;

        loop {
            // Nothing changes until the next timer, so one request stands for all requests until then.
            let timer = self.cluster.run_until_idle()?;
            self.client.request(&mut self.cluster);

            let now = self.cluster.store.now;
            let is_busy = self.is_busy();
            if is_busy || was_busy {
                quiet_since = now;
            }
            was_busy = is_busy;

            let quiet_until = quiet_since + self.quiet_seconds();
            if now >= quiet_until {
                return self.end_episode(began);
            }
            if now >= limit {
                ensure!(seconds.is_some(), "the cluster does not settle");
                return Ok(());
            }
            let latest = if is_busy {
                limit
            } else {
                limit.min(quiet_until)
            };
            self.cluster.store.now = timer.map_or(latest, |timer| timer.clamp(now + 1, latest));
        }
    }

    fn is_busy(&self) -> bool {
        let phase = self.last_revision().map(|last| last.phase);
        let has_ended = matches!(
            phase,
            Some(Phase::Succeeded | Phase::RolledBack | Phase::Failed)
        );
        !has_ended || self.cluster.programs.is_working()
    }

    fn quiet_seconds(&self) -> u64 {
        let programs = &self.cluster.programs;
        let pods = self.cluster.pods();
        let has_failed = self
            .last_revision()
            .is_some_and(|last| last.phase == Phase::Failed);
        let is_recovering = pods
            .iter()
            .any(|program| !programs.answers(&program.pod) && !programs.is_defective(program));
        let has_defect = pods.iter().any(|program| programs.is_defective(program));
        if is_recovering || (has_failed && !has_defect) {
            RECOVERY_SECONDS
        } else if has_failed {
            RESUME_SECONDS
        } else {
            QUIET_SECONDS
        }
    }

    fn end_episode(&mut self, began: Moment) -> Result<()> {
        let app = self.cluster.app.clone().context("there is no App")?;
        let status = app.status.as_ref().context("the App has no status")?;
        let revision = status.revisions.last().context("the App has no revision")?;
        let ready = status
            .conditions
            .first()
            .map_or("", |condition| condition.message.as_str());
        let now = self.cluster.programs.log(&format!("settled: {ready}"));

        let programs = &self.cluster.programs;
        let mut containers: Vec<_> = programs
            .ended
            .iter()
            .chain(programs.running.values())
            .collect();
        containers.sort_by_key(|container| container.started);
        let release = self
            .records
            .iter()
            .find(|record| record.revision == Some(revision.number));
        let violations = checks::violations(&Episode {
            began,
            cluster: &self.cluster,
            client: &self.client,
            records: &self.records,
            containers,
            pods: self.cluster.pods(),
            status,
            revision,
            release: release.context("no step has made the last revision")?,
        });
        for violation in violations {
            self.report(violation);
        }

        self.began = None;
        if revision.phase != Phase::Failed {
            for record in &mut self.records {
                record.closed.get_or_insert(now);
            }
        }
        Ok(())
    }

    fn last_revision(&self) -> Option<&Revision> {
        self.cluster.app.as_ref()?.status.as_ref()?.revisions.last()
    }

    fn report(&mut self, violation: Violation) {
        if !self.violations.contains(&violation) {
            self.cluster
                .programs
                .log(&format!("VIOLATION of {violation}"));
            self.violations.push(violation);
        }
    }
}
