//! Models of the programs in containers, of their directories, and of the Services through which they are reached.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use api_typed::app::SERVICE_LABEL;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Pod, Service};

use crate::project::{DATA_PATH, Role, WEB_PORT};
use crate::violation::{Promise, Violation};

/// Seconds after which a program exits that cannot work.
const CRASH_SECONDS: u64 = 1;
/// Seconds in which a program starts to answer.
const START_SECONDS: u64 = 2;
const SLOW_START_SECONDS: u64 = 20;
/// Seconds between the stop signal and the exit.
const STOP_SECONDS: u64 = 2;
/// Seconds for which a migration works.
const MIGRATION_SECONDS: u64 = 10;
/// Exit code after the stop signal.
const TERMINATED: i32 = 143;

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
#[derive(Clone, Debug)]
pub struct Program {
    pub role: Role,
    pub service: String,
    pub image: String,
    /// The second argument is the host name of its database.
    pub arguments: Vec<String>,
    pub has_variables: bool,
    pub directory: Option<Directory>,
    version: u32,
}

/// Content of the directory of a database.
#[derive(Default)]
pub struct Files {
    /// Greatest version of a database that has opened them.
    pub format: u32,
    /// Versions of the migrations that have completed.
    pub migrations: BTreeSet<u32>,
}

/// A running program.
pub struct Process {
    pub program: Program,
    state: State,
    /// Time of the next change of `state`.
    due: Option<u64>,
    /// Time of the exit after the stop signal.
    pub stops_at: Option<u64>,
    /// Whether Services send requests to it.
    is_endpoint: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum State {
    Starting,
    Crashing,
    Hanging,
    Answering,
    /// A migration that waits for its database.
    Connecting,
    /// A migration that is connected to the database in this pod.
    Migrating(String),
}

/// All processes and files.
#[derive(Default)]
pub struct Programs {
    /// Processes by the names of their pods.
    pub processes: BTreeMap<String, Process>,
    pub files: BTreeMap<Directory, Files>,
    pub violations: Vec<Violation>,
    /// Exit codes that the node has not seen yet.
    exits: BTreeMap<String, i32>,
    /// Compose services that Services select, by the names of the Services.
    selectors: BTreeMap<String, String>,
    /// Services that publish the web port, in the order of their creation. The first one has the port.
    published: Vec<String>,
}

// === impl Program ===

impl Program {
    pub fn of(pod: &Pod) -> Result<Self> {
        let spec = pod.spec.as_ref().context("a pod has no spec")?;
        let container = spec.containers.first().context("a pod has no container")?;
        let image = container
            .image
            .clone()
            .context("a container has no image")?;
        let version = image
            .split([':', '-'])
            .nth(1)
            .context("an image has no tag")?
            .parse()?;

        let mount = container
            .volume_mounts
            .iter()
            .flatten()
            .find(|mount| mount.mount_path == DATA_PATH);
        let volume = spec
            .volumes
            .iter()
            .flatten()
            .find(|it| mount.is_some_and(|mount| mount.name == it.name));
        let node = spec.node_name.clone().context("a pod has no node")?;
        let directory =
            volume.map(
                |volume| match (&volume.persistent_volume_claim, &volume.host_path) {
                    (Some(claim), _) => Directory::Claim(claim.claim_name.clone()),
                    (None, Some(host)) => Directory::Host(node, host.path.clone()),
                    (None, None) => Directory::Pod(pod.name().to_owned()),
                },
            );

        Ok(Self {
            role: Role::of(&image).context("an image is unknown")?,
            service: pod
                .label(SERVICE_LABEL)
                .context("a pod has no service")?
                .to_owned(),
            arguments: container.args.iter().flatten().cloned().collect(),
            has_variables: container.env_from.iter().flatten().next().is_some(),
            image,
            directory,
            version,
        })
    }

    pub fn database(&self) -> Option<&str> {
        self.arguments.get(1).map(String::as_str)
    }
}

// === impl Programs ===

impl Programs {
    pub fn observe_service(&mut self, service: &Service, is_deleted: bool) {
        let name = service.name().to_owned();
        let spec = service.spec.as_ref().filter(|_| !is_deleted);
        match spec.and_then(|spec| spec.selector.as_ref()?.get(SERVICE_LABEL)) {
            Some(selected) => self.selectors.insert(name.clone(), selected.clone()),
            None => self.selectors.remove(&name),
        };

        let load_balancer = spec.filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
        let mut ports = load_balancer
            .into_iter()
            .flat_map(|spec| spec.ports.iter().flatten());
        if !ports.any(|port| port.port == i32::from(WEB_PORT)) {
            self.published.retain(|other| *other != name);
        } else if !self.published.contains(&name) {
            self.published.push(name);
        }
    }

    /// Returns the name of the Service that has the published port.
    pub fn published(&self) -> Option<&str> {
        self.published.first().map(String::as_str)
    }

    /// Returns the Compose service that a Service selects.
    pub fn selected(&self, host: &str) -> Option<&str> {
        self.selectors.get(host).map(String::as_str)
    }

    /// Returns the pods and processes to which a Service sends requests.
    pub fn endpoints(&self, host: &str) -> impl Iterator<Item = (&String, &Process)> {
        let selected = self.selected(host);
        self.processes
            .iter()
            .filter(move |(_, it)| it.is_endpoint && selected == Some(&it.program.service))
    }

    /// Returns whether a migration hangs, or waits for a database that does. A process that is already stopping does
    /// not count while another migration works: `--stop-jobs` would stop that one too.
    pub fn has_stuck_migration(&self) -> bool {
        let is_migrating = self
            .processes
            .values()
            .any(|it| matches!(it.state, State::Migrating(_)));
        let has = |role, state: State| {
            let mut relevant = self
                .processes
                .values()
                .filter(|it| it.stops_at.is_none() || !is_migrating);
            relevant.any(|it| it.program.role == role && it.state == state)
        };
        has(Role::Migration, State::Hanging)
            || has(Role::Migration, State::Connecting) && has(Role::Database, State::Hanging)
    }

    /// Returns whether the process of a deleted pod still has the directory of a program. Nodes wait for its end.
    pub fn has_stopping_writer(&self, program: &Program) -> bool {
        let mut stopping = self
            .processes
            .values()
            .filter(|process| process.stops_at.is_some());
        program.directory.is_some()
            && stopping.any(|process| process.program.directory == program.directory)
    }

    pub fn answers(&self, pod: &str) -> bool {
        self.processes
            .get(pod)
            .is_some_and(|process| process.state == State::Answering)
    }

    pub fn start(&mut self, pod: &str, program: Program, now: u64) {
        let (state, seconds) = match program.role {
            _ if program.image.contains("crashes") => (State::Crashing, Some(CRASH_SECONDS)),
            _ if program.image.contains("hangs") => (State::Hanging, None),
            Role::Database if !self.open_files(&program) => (State::Crashing, Some(CRASH_SECONDS)),
            _ if program.image.contains("slow") => (State::Starting, Some(SLOW_START_SECONDS)),
            Role::Migration => (State::Connecting, None),
            // Nothing connects to them, so a start that takes time would only add reconciles.
            Role::Cache | Role::Backup => (State::Answering, None),
            Role::Web | Role::Worker | Role::Database => (State::Starting, Some(START_SECONDS)),
        };
        let due = seconds.map(|seconds| now + seconds);
        self.processes.insert(
            pod.to_owned(),
            Process {
                program,
                state,
                due,
                stops_at: None,
                is_endpoint: false,
            },
        );
    }

    /// Sends the stop signal at a time. The pod stops being an endpoint at once.
    pub fn stop(&mut self, pod: &str, signal_at: u64) {
        if let Some(process) = self.processes.get_mut(pod) {
            process.is_endpoint = false;
            process.stops_at = Some(signal_at + STOP_SECONDS);
        }
    }

    pub fn set_ready(&mut self, pod: &str, is_ready: bool) {
        if let Some(process) = self.processes.get_mut(pod) {
            process.is_endpoint = is_ready;
        }
    }

    pub fn take_exit(&mut self, pod: &str) -> Option<i32> {
        self.exits.remove(pod)
    }

    /// Returns the next time at which a process changes.
    pub fn timer(&self) -> Option<u64> {
        self.processes
            .values()
            .flat_map(|process| [process.due, process.stops_at])
            .flatten()
            .min()
    }

    /// Makes the changes that are due. Databases come first, so that a tie is no failure.
    pub fn advance(&mut self, now: u64) {
        let is_due = |time: Option<u64>| time.is_some_and(|time| time <= now);
        let due = self
            .processes
            .iter()
            .filter(|(_, it)| is_due(it.due) || is_due(it.stops_at));
        let mut due: Vec<_> = due
            .map(|(pod, it)| (it.program.role != Role::Database, pod.clone()))
            .collect();
        due.sort();

        for (_, pod) in due {
            let Some(mut process) = self.processes.remove(&pod) else {
                continue;
            };
            let exit = if is_due(process.due) {
                self.proceed(&mut process)
            } else {
                None
            };
            let Some(code) = exit.or(is_due(process.stops_at).then_some(TERMINATED)) else {
                self.processes.insert(pod, process);
                continue;
            };
            if code == TERMINATED && matches!(process.state, State::Migrating(_)) {
                self.violations
                    .push(Promise::Data.violated("a running migration is killed"));
            }
            self.exits.insert(pod, code);
        }
    }

    /// Lets the migrations begin whose database answers.
    pub fn connect_migrations(&mut self, now: u64) {
        let waiting = self
            .processes
            .iter()
            .filter(|(_, process)| process.state == State::Connecting);
        let connection =
            |(pod, it): (&String, &Process)| Some((pod.clone(), self.connect(&it.program)?));
        for (pod, database) in waiting.filter_map(connection).collect::<Vec<_>>() {
            if let Some(process) = self.processes.get_mut(&pod) {
                process.state = State::Migrating(database);
                process.due = Some(now + MIGRATION_SECONDS);
            }
        }
    }

    /// Returns the pod of a database that answers a program.
    fn connect(&self, program: &Program) -> Option<String> {
        let mut endpoints = self.endpoints(program.database()?);
        endpoints
            .find(|(_, process)| process.state == State::Answering)
            .map(|(pod, _)| pod.clone())
    }

    /// Ends the current state of a process. Returns its exit code if it exits.
    fn proceed(&mut self, process: &mut Process) -> Option<i32> {
        let program = &process.program;
        process.due = None;
        match &process.state {
            State::Starting if program.database().is_none() || self.connect(program).is_some() => {
                process.state = State::Answering;
                None
            }
            State::Migrating(database) => {
                let Some(database) = self.processes.get(database) else {
                    self.violations
                        .push(Promise::Data.violated("db is stopped under a running migration"));
                    return Some(1);
                };
                let files = database
                    .program
                    .directory
                    .as_ref()
                    .and_then(|it| self.files.get_mut(it));
                files
                    .into_iter()
                    .for_each(|files| files.migrations.extend([program.version]));
                Some(0)
            }
            _ => Some(1),
        }
    }

    /// Opens and upgrades the files of a database. Returns `false` if they are of a later version.
    fn open_files(&mut self, program: &Program) -> bool {
        let Some(directory) = &program.directory else {
            return true;
        };
        let files = self.files.entry(directory.clone()).or_default();
        if files.format > program.version {
            return false;
        }
        files.format = program.version;

        // A lock file with a process ID excludes nothing across containers.
        let is_writer = |other: &Process| {
            let has_opened = matches!(other.state, State::Starting | State::Answering);
            has_opened && other.program.directory == program.directory
        };
        if self.processes.values().any(is_writer) {
            self.violations
                .push(Promise::Data.violated("two databases have one directory"));
        }
        true
    }
}
