//! Models of the programs in containers, of their files, and of the Services that lead to them.
//!
//! This module judges nothing. It keeps a record of each container, which the checks read.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::image::{Behavior, Image, Role};
use crate::project::WRONG_PASSWORD;

/// Seconds after which a program exits that cannot work, or has nothing to do.
const EXIT_SECONDS: u64 = 1;
/// Seconds in which a program starts to answer.
const START_SECONDS: u64 = 2;
const SLOW_START_SECONDS: u64 = 20;
const CONVERSION_SECONDS: u64 = 400;
/// Seconds between the stop signal and the exit.
const STOP_SECONDS: u64 = 2;
/// Seconds for which a migration works.
const MIGRATION_SECONDS: u64 = 10;
/// Exit code of the even versions of a migration after the stop signal. Other programs exit with 0.
const TERMINATED: i32 = 143;

/// Point in the order of events, with the state of the App at that point.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Moment {
    order: u64,
    pub second: u64,
    /// Number of the last revision.
    pub revision: i64,
    /// Revision to which an automatic rollback returns.
    pub rollback_to: Option<i64>,
}

/// Place of files.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Directory {
    Claim(String),
    /// Node and path.
    Host(String, String),
    /// An `emptyDir` of the pod with this name.
    Pod(String),
}

/// What a pod runs. It follows from the pod alone, not from the project.
#[derive(Debug)]
pub struct Program {
    pub pod: String,
    pub service: String,
    /// Name of the Job that owns the pod.
    pub job: Option<String>,
    pub host_name: String,
    pub image: Image,
    pub arguments: Vec<String>,
    pub variables: BTreeMap<String, String>,
    pub directory: Option<Directory>,
    /// When the pod was given to its node.
    pub created: Moment,
}

/// One run of a program.
pub struct Container {
    pub program: Rc<Program>,
    /// Present state, or the state in which the container ended.
    pub state: State,
    pub started: Moment,
    /// When its long conversion ended.
    pub converted: Option<Moment>,
    /// When its pod was deleted.
    pub stopped: Option<Moment>,
    pub was_evicted: bool,
    /// Whether the stop signal ended the program.
    pub was_interrupted: bool,
    pub ended: Option<Moment>,
    pub exit_code: Option<i32>,
    /// Time of the next change of `state`.
    due: Option<u64>,
    /// Time of the exit after the stop signal.
    stops_at: Option<u64>,
    /// Whether Services send requests to the container.
    is_endpoint: bool,
}

/// What a program is doing.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    Starting,
    Converting,
    /// It is about to exit with this code.
    Exiting(i32),
    Hanging,
    Answering,
    /// A migration waits for its database.
    Connecting,
    /// A migration works on the database in this pod, which has this directory.
    Migrating(String, Option<Directory>),
}

/// All containers and files.
#[derive(Default)]
pub struct Programs {
    pub now: Moment,
    /// Containers that run, by the names of their pods.
    pub running: BTreeMap<String, Container>,
    pub ended: Vec<Container>,
    /// Compose services that Services select, by the names of the Services.
    pub selectors: BTreeMap<String, String>,
    /// Events for people, each with its time.
    pub timeline: Vec<String>,
    /// Greatest version of a packaged program that has opened each directory.
    formats: BTreeMap<Directory, u32>,
    /// Images whose long conversion is done.
    converted: Vec<Image>,
    /// Exit codes that the node has not seen yet.
    exits: BTreeMap<String, i32>,
}

// === impl Program ===

impl Program {
    pub fn role(&self) -> Role {
        self.image.role
    }

    /// Returns the host to which the program connects.
    pub fn upstream(&self) -> Option<&str> {
        self.arguments.get(1).map(String::as_str)
    }

    pub fn has_wrong_password(&self) -> bool {
        self.variables.contains_key(WRONG_PASSWORD)
    }

    pub fn shares_directory(&self, other: &Self) -> bool {
        self.directory.is_some() && self.directory == other.directory
    }
}

// === impl Container ===

impl Container {
    /// Returns whether the program exited with 0, and was not asked to.
    pub fn has_exited_by_itself(&self) -> bool {
        self.exit_code == Some(0) && self.stopped.is_none()
    }

    pub fn runs_at(&self, moment: Moment) -> bool {
        self.started < moment && self.ended.is_none_or(|ended| moment < ended)
    }
}

// === impl Programs ===

impl Programs {
    /// Adds an event to the timeline, and returns its moment.
    pub fn log(&mut self, text: &str) -> Moment {
        self.timeline.push(format!("{:5}s {text}", self.now.second));
        self.tick()
    }

    /// Returns a moment after all earlier moments.
    pub fn tick(&mut self) -> Moment {
        self.now.order += 1;
        self.now
    }

    /// Returns the containers to which a Service sends requests.
    pub fn endpoints(&self, host: &str) -> Vec<&Container> {
        let selected = self.selectors.get(host);
        self.running
            .values()
            .filter(|container| {
                container.is_endpoint && selected == Some(&container.program.service)
            })
            .collect()
    }

    /// Returns whether a program has files of a later version.
    pub fn is_too_old(&self, program: &Program) -> bool {
        let format = program
            .directory
            .as_ref()
            .and_then(|directory| self.formats.get(directory));
        format.is_some_and(|format| *format > program.image.version)
    }

    /// Returns whether a program cannot work, whatever the other programs do.
    pub fn is_defective(&self, program: &Program) -> bool {
        program.image.behavior.is_broken()
            || program.has_wrong_password()
            || self.is_too_old(program)
    }

    /// Returns a task that hangs, or waits for a database that is not about to answer.
    pub fn stuck_task(&self) -> Option<&Container> {
        let will_answer = |host: Option<&str>| {
            self.running.values().any(|other| {
                host == Some(other.program.service.as_str())
                    && matches!(other.state, State::Starting | State::Answering)
            })
        };
        self.running.values().find(|container| {
            let is_stuck = match container.state {
                State::Hanging => true,
                State::Connecting => !will_answer(container.program.upstream()),
                _ => false,
            };
            is_stuck && container.program.job.is_some() && container.stopped.is_none()
        })
    }

    /// Returns whether a deleted pod still uses the directory of a program. Nodes wait for its end.
    pub fn has_stopping_writer(&self, program: &Program) -> bool {
        self.running
            .values()
            .any(|other| other.stopped.is_some() && other.program.shares_directory(program))
    }

    /// Returns whether a program is stopping, or is in the middle of work that will end.
    pub fn is_working(&self) -> bool {
        self.running.values().any(|container| {
            container.stopped.is_some()
                || matches!(container.state, State::Converting | State::Migrating(..))
        })
    }

    pub fn answers(&self, pod: &str) -> bool {
        self.running
            .get(pod)
            .is_some_and(|container| container.state == State::Answering)
    }

    pub fn start(&mut self, program: &Rc<Program>) {
        let (state, seconds) = self.first_state(program);
        // Even a program that fails afterwards has upgraded its files.
        if let Some(directory) = &program.directory
            && program.image.is_packaged
        {
            let format = self.formats.entry(directory.clone()).or_default();
            *format = program.image.version.max(*format);
        }

        let Program {
            pod,
            image,
            directory,
            ..
        } = program.as_ref();
        let started = self.log(&format!(
            "  {pod} starts {image} on {directory:?}: {state:?}"
        ));
        let container = Container {
            program: Rc::clone(program),
            state,
            started,
            converted: None,
            stopped: None,
            was_evicted: false,
            was_interrupted: false,
            ended: None,
            exit_code: None,
            due: seconds.map(|seconds| started.second + seconds),
            stops_at: None,
            is_endpoint: false,
        };
        self.running.insert(pod.clone(), container);
    }

    /// Returns the state in which a program begins, and for how many seconds that state lasts.
    fn first_state(&self, program: &Program) -> (State, Option<u64>) {
        let role = program.role();
        if self.is_too_old(program) || (program.has_wrong_password() && role != Role::Web) {
            return (State::Exiting(1), Some(EXIT_SECONDS));
        }

        match (program.image.behavior, role) {
            (Behavior::Crashes, _) => (State::Exiting(1), Some(EXIT_SECONDS)),
            (Behavior::Exits, _) => (State::Exiting(0), Some(EXIT_SECONDS)),
            (Behavior::Hangs, _) => (State::Hanging, None),
            (Behavior::Slow, _) => (State::Starting, Some(SLOW_START_SECONDS)),
            (Behavior::Converts, _) if !self.converted.contains(&program.image) => {
                (State::Converting, Some(CONVERSION_SECONDS))
            }
            (_, Role::Migration) => (State::Connecting, None),
            (_, Role::Proxy | Role::Backup) => (State::Answering, None),
            (_, Role::Web | Role::Worker | Role::Database) => {
                (State::Starting, Some(START_SECONDS))
            }
        }
    }

    /// Sends the stop signal after `delay` seconds. The pod stops being an endpoint at once.
    pub fn stop(&mut self, pod: &str, delay: u64, is_evicted: bool) {
        let now = self.log(&format!("  {pod} is deleted"));
        if let Some(container) = self.running.get_mut(pod) {
            container.is_endpoint = false;
            container.stopped = Some(now);
            container.was_evicted = is_evicted;
            container.stops_at = Some(now.second + delay + STOP_SECONDS);
        }
    }

    /// Lets the programs of a role exit now, if they answer. Returns whether there was such a program.
    pub fn exit(&mut self, role: Role, code: i32) -> bool {
        let mut is_found = false;
        for container in self.running.values_mut() {
            if container.program.role() == role && container.state == State::Answering {
                container.state = State::Exiting(code);
                container.due = Some(self.now.second);
                is_found = true;
            }
        }
        is_found
    }

    pub fn set_ready(&mut self, pod: &str, is_ready: bool) {
        if let Some(container) = self.running.get_mut(pod) {
            container.is_endpoint = is_ready;
        }
    }

    pub fn take_exit(&mut self, pod: &str) -> Option<i32> {
        self.exits.remove(pod)
    }

    /// Returns the next time at which a container changes.
    pub fn timer(&self) -> Option<u64> {
        self.running
            .values()
            .flat_map(|container| [container.due, container.stops_at])
            .flatten()
            .min()
    }

    /// Makes the changes that are due. Databases come first, so that a tie is no failure.
    pub fn advance(&mut self, now: u64) {
        self.now.second = now;
        let is_due = |time: Option<u64>| time.is_some_and(|time| time <= now);
        let mut due = Vec::new();
        for (pod, container) in &self.running {
            if is_due(container.due) || is_due(container.stops_at) {
                due.push((container.program.role(), pod.clone()));
            }
        }
        due.sort();

        for (role, pod) in due {
            let Some(mut container) = self.running.remove(&pod) else {
                continue;
            };
            if is_due(container.due) {
                container.exit_code = self.proceed(&mut container);
            }
            if container.exit_code.is_none() && is_due(container.stops_at) {
                let is_killed =
                    role == Role::Migration && container.program.image.version.is_multiple_of(2);
                container.was_interrupted = true;
                container.exit_code = Some(if is_killed { TERMINATED } else { 0 });
            }

            if let Some(code) = container.exit_code {
                container.ended = Some(self.log(&format!("  {pod} exits with {code}")));
                self.ended.push(container);
                self.exits.insert(pod, code);
            } else {
                self.running.insert(pod, container);
            }
        }
    }

    /// Lets the migrations begin whose database answers.
    pub fn connect_migrations(&mut self) {
        let mut connections = Vec::new();
        for (pod, container) in &self.running {
            if container.state == State::Connecting
                && let Some(database) = self.connect(&container.program)
            {
                let state = State::Migrating(database.pod.clone(), database.directory.clone());
                connections.push((pod.clone(), state));
            }
        }

        for (pod, state) in connections {
            if let Some(container) = self.running.get_mut(&pod) {
                container.state = state;
                container.due = Some(self.now.second + MIGRATION_SECONDS);
            }
        }
    }

    /// Returns the database that answers a program.
    fn connect(&self, program: &Program) -> Option<&Program> {
        let endpoints = self.endpoints(program.upstream()?);
        let database = endpoints
            .into_iter()
            .find(|container| container.state == State::Answering)?;
        Some(database.program.as_ref())
    }

    /// Ends the present state of a container. Returns its exit code if it exits.
    fn proceed(&mut self, container: &mut Container) -> Option<i32> {
        let program = &container.program;
        container.due = None;
        if container.state == State::Converting {
            self.converted.push(program.image);
            container.converted = Some(self.tick());
            container.state = State::Starting;
        }

        match &container.state {
            State::Starting if program.upstream().is_none() || self.connect(program).is_some() => {
                container.state = State::Answering;
                None
            }
            State::Migrating(database, _) if self.answers(database) => Some(0),
            State::Exiting(code) => Some(*code),
            _ => Some(1),
        }
    }
}
