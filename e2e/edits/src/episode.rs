//! The evidence that the checks read.
//!
//! An *episode* begins with a step in a settled cluster, includes the steps that overlap it, and ends
//! when the cluster has settled again. A *release* is a step that made a revision.

use api_typed::app::{AppStatus, Phase, Revision};
use command_plan::Plan;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::image::Role;
use crate::programs::{Container, Moment, Program};
use crate::project::{Project, Service};
use crate::script::Action;

/// A step that was executed.
pub struct Record {
    pub action: Action,
    pub moment: Moment,
    /// The project that the step asked for.
    pub project: Project,
    pub plan: Plan,
    /// Number of the revision that the step made.
    pub revision: Option<i64>,
    pub stops_jobs: bool,
    /// End of the first episode since the step that left the App succeeded or rolled back.
    pub closed: Option<Moment>,
}

/// An episode that has ended.
pub struct Episode<'a> {
    pub began: Moment,
    pub cluster: &'a Cluster,
    pub client: &'a Client,
    /// All steps of the run, also of earlier episodes.
    pub records: &'a [Record],
    /// All containers of the run, in the order of their starts.
    pub containers: Vec<&'a Container>,
    /// Programs of the pods that have not ended. Their containers may be waiting for a start.
    pub pods: Vec<&'a Program>,
    pub status: &'a AppStatus,
    /// The last revision, and the step that made it.
    pub revision: &'a Revision,
    pub release: &'a Record,
}

impl<'a> Episode<'a> {
    /// Returns the steps of this episode.
    pub fn steps(&self) -> impl Iterator<Item = &'a Record> {
        self.records
            .iter()
            .filter(|record| record.moment >= self.began)
    }

    /// Returns the steps whose effects can show in this episode. A release that stopped halfway can
    /// continue later, or be undone by the rollback of a later release.
    pub fn open_steps(&self) -> impl Iterator<Item = &'a Record> {
        self.records.iter().filter(|record| record.closed.is_none())
    }

    /// Returns the step that made a revision.
    pub fn numbered(&self, revision: i64) -> Option<&'a Record> {
        self.records
            .iter()
            .find(|record| record.revision == Some(revision))
    }

    /// Returns the containers that started in this episode.
    pub fn started(&self) -> impl Iterator<Item = &'a Container> {
        self.containers
            .iter()
            .copied()
            .filter(|container| container.started > self.began)
    }

    /// Returns the last container that started before `moment`, and whose program is `wanted`.
    pub fn last_before(
        &self,
        moment: Moment,
        wanted: impl Fn(&Program) -> bool,
    ) -> Option<&'a Container> {
        self.containers
            .iter()
            .copied()
            .rfind(|container| container.started < moment && wanted(&container.program))
    }

    /// Returns the last container whose program is `wanted`. It belongs to the newest pod, unless
    /// an earlier container outlived a failed rolling update, and then exited by itself.
    pub fn last_container(&self, wanted: impl Fn(&Program) -> bool) -> Option<&'a Container> {
        let mut containers = self.containers.clone();
        containers.retain(|container| wanted(&container.program));

        let last_to_end = containers.iter().max_by_key(|container| container.ended)?;
        let have_all_ended = containers.iter().all(|container| container.ended.is_some());
        if have_all_ended && last_to_end.has_exited_by_itself() {
            return Some(last_to_end);
        }

        // An earlier pod in a crash loop can restart after its successor has started.
        containers.sort_by_key(|container| container.program.created);
        containers.pop()
    }

    /// Returns the container with whose exit a service of the running project has ended (rule 1).
    /// A successor that a rollback has removed does not cancel that exit.
    pub fn exit_of(&self, project: &Project, service: &Service) -> Option<&'a Container> {
        let name = service.name();
        let is_of_service =
            |program: &Program| program.service == name && !self.is_declared_task(program);
        let mut last = self.last_container(is_of_service)?;

        let keeps_image = self.status.kept.iter().any(|kept| kept.service == name);
        if !last.has_exited_by_itself() && !keeps_image {
            let requested = self.rollout_began(last.program.created.revision)?;
            last = self.last_container(|program| {
                let is_declared =
                    program.image == service.image && has_settings(program, project, service);
                let is_undone = self.is_undone(program.created.revision);
                is_of_service(program) && (is_declared || !is_undone)
            })?;
            // A release that follows the exit starts the service, so the service must return.
            if last.ended < Some(requested) {
                return None;
            }
        }
        last.has_exited_by_itself().then_some(last)
    }

    /// Returns whether a program is a run of a task that a release has declared. Another release
    /// can have a service of the same name, which starts and exits independently of that run.
    pub fn is_declared_task(&self, program: &Program) -> bool {
        let declares = |record: &Record| {
            let service = record.project.service(program.role());
            record.moment <= program.created && service.is_some_and(Service::is_task)
        };
        program.job.is_some() && self.records.iter().any(declares)
    }

    /// Returns whether a service of the running project has no pod because it has exited.
    pub fn stays_exited(&self, role: Role) -> bool {
        let Some(project) = self.running_project() else {
            return false;
        };
        let Some(service) = project.service(role) else {
            return false;
        };
        self.pod(role).is_none() && self.exit_of(project, service).is_some()
    }

    /// Returns when a revision was asked for, or the first of the revisions that it superseded.
    fn rollout_began(&self, mut revision: i64) -> Option<Moment> {
        while self.phase_of(revision - 1) == Some(Phase::Superseded) {
            revision -= 1;
        }
        Some(self.numbered(revision)?.moment)
    }

    /// Returns whether a rollback has undone a revision, or the revision that superseded it.
    fn is_undone(&self, mut revision: i64) -> bool {
        while self.phase_of(revision) == Some(Phase::Superseded) {
            revision += 1;
        }
        self.phase_of(revision) == Some(Phase::RolledBack)
    }

    /// Returns the phase of a revision that the App still lists.
    pub fn phase_of(&self, revision: i64) -> Option<Phase> {
        Some(self.status.revision(revision)?.phase)
    }

    /// Returns the program of a pod with a role.
    pub fn pod(&self, role: Role) -> Option<&'a Program> {
        self.pods
            .iter()
            .copied()
            .find(|program| program.role() == role)
    }

    /// Returns the project that runs according to the App: none if the App has failed.
    pub fn running_project(&self) -> Option<&'a Project> {
        if self.revision.phase == Phase::Failed {
            return None;
        }
        Some(&self.numbered(self.status.target_revision)?.project)
    }

    pub fn has_succeeded(&self) -> bool {
        self.revision.phase == Phase::Succeeded
    }

    /// Returns whether the message of the last revision contains a text.
    pub fn says(&self, text: &str) -> bool {
        self.revision
            .message
            .as_ref()
            .is_some_and(|message| message.contains(text))
    }

    /// Returns whether an incident hit a service that requests need.
    pub fn has_incident_in_request_path(&self) -> bool {
        self.open_steps()
            .any(|step| step.action.victim().is_some_and(Role::serves_requests))
    }

    /// Returns whether a service that requests need is exited, as rule 1 allows.
    pub fn has_exited_server(&self) -> bool {
        let last = self.last_container(|program| program.role() == Role::Web);
        self.pod(Role::Web).is_none()
            && last.is_some_and(|container| container.has_exited_by_itself())
    }

    /// Returns whether a task does not end, and the App says how to stop it (rule 2).
    pub fn waits_for_stuck_task(&self) -> bool {
        let is_advised = self
            .status
            .conditions
            .iter()
            .any(|condition| condition.message.contains("--stop-jobs"));
        is_advised && self.cluster.programs.stuck_task().is_some()
    }
}

/// Returns whether a program has the name, the command and the variables of a service.
pub fn has_settings(program: &Program, project: &Project, service: &Service) -> bool {
    program.service == service.name()
        && program.arguments == project.command(service)
        && program.variables == service.variables()
}
