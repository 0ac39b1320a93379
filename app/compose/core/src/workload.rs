//! Which services run in one pod, of which kind their workload is, and what it waits for.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{APP_LABEL, SERVICE_LABEL};
use compose_model::{Condition, Deploy, Service};
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::extension::EXTENSION;
use crate::member::Member;
use crate::names::{object_name, service_label};

/// Number of retries of a scheduled run with `restart: on-failure`. A run that never ends would
/// prevent all later ones.
const SCHEDULED_RETRIES: i32 = 6;

/// The services of one pod template.
pub(crate) struct Workload<'m, 'a> {
    /// Name of the objects.
    pub name: String,
    pub kind: Kind,
    /// Whether it is a service that stays exited after its program has ended with status 0.
    pub may_complete: bool,
    pub main: &'m Member<'a>,
    /// `main`, and then the services that use its network.
    pub members: Vec<&'m Member<'a>>,
    /// By the name of the other workload's main service.
    pub dependencies: BTreeMap<&'a str, Dependency>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Deployment,
    DaemonSet,
    /// A declared task. With a schedule, it is the template of a CronJob.
    Job {
        /// Maximum number of restarts after a failure. `None` is no limit.
        retries: Option<i32>,
    },
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Dependency {
    pub condition: Condition,
    /// Whether a change of the other workload replaces the pods of this one.
    pub restart: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    Always,
    /// With the maximum number of restarts, which is 0 for `no`.
    OnFailure(Option<i32>),
}

/// Workloads by the names of their main services.
pub(crate) type Workloads<'m, 'a> = BTreeMap<&'a str, Workload<'m, 'a>>;

pub(crate) fn plan<'m, 'a>(
    cx: &mut Context<'a>,
    members: &'m BTreeMap<&'a str, Member<'a>>,
) -> Workloads<'m, 'a> {
    let owners: BTreeMap<&str, &'a str> = members
        .iter()
        .map(|(name, member)| (*name, owner(cx, member.service)))
        .collect();
    let mut workloads = Workloads::new();
    let mut names = BTreeMap::new();
    for (name, main) in members {
        if let Some(other) = names.insert(object_name(name), name) {
            let message =
                format!("differs from {other} only in case or punctuation; rename one of them");
            cx.refuse(&Key::of(main.service), message);
        }
        check_schedule(cx, main);
        if owners.get(name) != Some(name) {
            check_joining(cx, main.service);
            continue;
        }
        let others = members
            .iter()
            .filter(|(other, _)| *other != name && owners.get(*other) == Some(name));
        let members: Vec<_> = [main]
            .into_iter()
            .chain(others.map(|(_, member)| member))
            .collect();
        let restart = restart(cx, main.service);
        let kind = kind(cx, main, restart, members.len() > 1);
        let may_complete =
            !matches!(kind, Kind::Job { .. }) && members.len() == 1 && restart != Restart::Always;
        let workload = Workload {
            name: object_name(name),
            kind,
            may_complete,
            main,
            members,
            dependencies: BTreeMap::new(),
        };
        workloads.insert(*name, workload);
    }
    // The dependencies of main services come first, because those that would close a cycle are left
    // out.
    let mut dependents: Vec<&Service> = members.values().map(|member| member.service).collect();
    dependents.sort_by_key(|service| joined_service(service).is_some());
    for service in dependents {
        add_dependencies(cx, &mut workloads, &owners, service);
    }
    workloads
}

/// Returns the service whose network namespace a service joins.
pub(crate) fn joined_service(service: &Service) -> Option<&str> {
    service.network_mode.as_deref()?.strip_prefix("service:")
}

/// Returns the main service of the pod that a service runs in.
fn owner<'a>(cx: &mut Context<'a>, service: &'a Service) -> &'a str {
    let services = &cx.project.services;
    let chain = std::iter::successors(Some(service), |link| services.get(joined_service(link)?));
    let main = chain
        .take(services.len())
        .find(|link| joined_service(link).is_none());
    if main.is_none() {
        let message = "names no active service with a network; name another one";
        cx.refuse(&Key::of(service).at("network_mode"), message);
    }
    &main.unwrap_or(service).name
}

/// Checks a service that runs in the pod of another one.
fn check_joining(cx: &mut Context<'_>, service: &Service) {
    let key = Key::of(service);
    if is_awaited(cx, service) {
        let message = "a service that must complete needs a pod of its own; remove the key";
        cx.refuse(&key.at("network_mode"), message);
    } else if restart(cx, service) != Restart::Always {
        let message =
            "the container is always restarted, because it shares the pod of another service";
        cx.warn(&key.at("restart"), message);
    }
    let deploy = [
        "endpoint_mode",
        "labels",
        "mode",
        "replicas",
        "update_config",
    ]
    .map(|name| key.at("deploy").at(name));
    let others = [key.at("scale"), key.at(EXTENSION).at("idle")];
    for key in deploy.iter().chain(&others).filter(|key| key.is_set()) {
        cx.warn(
            key,
            "is ignored: set it in the service that network_mode names",
        );
    }
}

/// Refuses a schedule for a service that must keep running.
fn check_schedule(cx: &mut Context<'_>, member: &Member<'_>) {
    let service = member.service;
    let is_global = service
        .deploy
        .as_ref()
        .is_some_and(|deploy| deploy.mode.as_deref() == Some("global"));
    let obstacles = [
        (
            !service.ports.is_empty() || !service.expose.is_empty(),
            "have ports",
        ),
        (!member.hosts.is_empty(), "have a host"),
        (
            has_dependents(cx, service),
            "have services that depend on it",
        ),
        (
            joined_service(service).is_some(),
            "use the network of another service",
        ),
        (is_global, "be global"),
    ];

    for (_, obstacle) in obstacles
        .iter()
        .filter(|(applies, _)| *applies && member.schedule.is_some())
    {
        let message =
            format!("a service that runs on a schedule cannot {obstacle}; add a service for it");
        cx.refuse(&Key::of(service).at(EXTENSION).at("schedule"), message);
    }
}

fn has_dependents(cx: &Context<'_>, service: &Service) -> bool {
    cx.project
        .services
        .values()
        .any(|other| other.depends_on.contains_key(&service.name))
}

fn is_awaited(cx: &Context<'_>, service: &Service) -> bool {
    let mut dependencies = cx
        .project
        .services
        .values()
        .filter_map(|other| other.depends_on.get(&service.name));
    dependencies.any(|dependency| dependency.condition == Condition::CompletedSuccessfully)
}

/// Returns the kind of a workload. Only a declaration makes it a Job.
fn kind(cx: &mut Context<'_>, member: &Member<'_>, restart: Restart, is_shared: bool) -> Kind {
    let service = member.service;
    let key = Key::of(member.service);
    let mode = service
        .deploy
        .as_ref()
        .and_then(|deploy| deploy.mode.as_deref())
        .unwrap_or("replicated");
    let mode_key = key.at("deploy").at("mode");
    match mode {
        "replicated" | "global" | "replicated-job" => {}
        "global-job" => cx.warn(&mode_key, "the service runs once, not once on each node"),
        _ => cx.refuse(
            &mode_key,
            "must be replicated, global, replicated-job or global-job",
        ),
    }

    let is_task = member.schedule.is_some() || mode.ends_with("-job") || is_awaited(cx, service);
    let kind = if service.replicas() == 0 {
        Kind::Deployment
    } else if is_task {
        Kind::Job {
            retries: task_retries(cx, member, restart),
        }
    } else if mode == "global" {
        Kind::DaemonSet
    } else {
        Kind::Deployment
    };

    let is_job = matches!(kind, Kind::Job { .. });
    if is_job && member.schedule.is_none() && (is_shared || !member.hosts.is_empty()) {
        let message = "must complete, so it can neither have a host nor share its network; use \
                       another service for that";
        cx.refuse(&key, message);
    }
    if is_job && key.at("deploy").at("update_config").is_set() {
        let message = "does not apply to a task";
        cx.warn(&key.at("deploy").at("update_config"), message);
    }
    if !is_job && service.replicas() > 0 {
        check_restart(cx, service, restart, is_shared);
    }
    if member.idle.is_some() && (has_dependents(cx, service) || kind != Kind::Deployment) {
        let message = "a service that is global, or that others depend on, cannot be scaled to zero; remove the key";
        cx.refuse(&key.at(EXTENSION).at("idle"), message);
    }
    kind
}

/// Returns how often a task is restarted after a failure. `None` is no limit.
fn task_retries(cx: &mut Context<'_>, member: &Member<'_>, restart: Restart) -> Option<i32> {
    let key = Key::of(member.service).at("restart");
    let is_scheduled = member.schedule.is_some();
    match restart {
        Restart::OnFailure(None) if is_scheduled => Some(SCHEDULED_RETRIES),
        Restart::OnFailure(retries) => retries,
        Restart::Always if is_scheduled => {
            cx.warn(
                &key,
                "is ignored with a schedule; to repeat failed runs, write on-failure",
            );
            Some(0)
        }
        Restart::Always => {
            cx.warn(
                &key,
                "the service must complete, so it is restarted only after a failure",
            );
            None
        }
    }
}

/// Warns if a service that is no task declares a restart policy that is not obeyed.
fn check_restart(cx: &mut Context<'_>, service: &Service, restart: Restart, is_shared: bool) {
    let key = Key::of(service);
    let keys = [key.at("deploy").at("restart_policy"), key.at("restart")];
    let Some(key) = keys.into_iter().find(Key::is_set) else {
        return;
    };

    let message = match restart {
        Restart::OnFailure(_) if is_shared => {
            "the container is always restarted, because other services share its pod"
        }
        Restart::OnFailure(Some(_)) => {
            "the service is restarted after each failure; if it is a task that must not be, set \
             deploy.mode: replicated-job"
        }
        Restart::OnFailure(None) | Restart::Always => return,
    };
    cx.warn(&key, message);
}

fn restart(cx: &mut Context<'_>, service: &Service) -> Restart {
    let key = Key::of(service);
    // Docker reads a limit of 0 as none.
    let limit = |count: u64| (count > 0).then(|| i32::try_from(count).unwrap_or(i32::MAX));
    if let Some(policy) = service
        .deploy
        .as_ref()
        .and_then(|deploy| deploy.restart_policy.as_ref())
    {
        let attempts = policy.max_attempts.and_then(limit);
        return match policy.condition.as_deref().unwrap_or("any") {
            "none" | "no" => Restart::OnFailure(Some(0)),
            "on-failure" => Restart::OnFailure(attempts),
            condition => {
                let key = key.at("deploy").at("restart_policy");
                if !["any", "always", "unless-stopped"].contains(&condition) {
                    cx.refuse(&key.at("condition"), "must be none, on-failure or any");
                } else if attempts.is_some() {
                    cx.warn(
                        &key.at("max_attempts"),
                        "is ignored without condition: on-failure",
                    );
                }
                Restart::Always
            }
        };
    }
    let text = service.restart.as_deref().unwrap_or_default();
    match (
        text,
        text.strip_prefix("on-failure:")
            .and_then(|count| count.parse().ok()),
    ) {
        (_, Some(count)) => Restart::OnFailure(limit(count)),
        ("" | "no" | "false", _) => Restart::OnFailure(Some(0)),
        ("on-failure", _) => Restart::OnFailure(None),
        ("always" | "unless-stopped", _) => Restart::Always,
        _ => {
            cx.refuse(
                &key.at("restart"),
                "must be no, always, unless-stopped or on-failure[:RETRIES]",
            );
            Restart::Always
        }
    }
}

fn add_dependencies<'a>(
    cx: &mut Context<'a>,
    workloads: &mut Workloads<'_, 'a>,
    owners: &BTreeMap<&str, &'a str>,
    service: &'a Service,
) {
    let Some(from) = owners.get(service.name.as_str()).copied() else {
        return;
    };
    for (name, wanted) in &service.depends_on {
        let key = Key::of(service).at("depends_on").at(name);
        let Some(to) = owners.get(name.as_str()).copied() else {
            continue;
        };
        if from == to {
            if wanted.condition == Condition::Healthy {
                cx.warn(
                    &key,
                    "is not waited for, because both services run in one pod",
                );
            }
        } else if waits_for(workloads, to, from) {
            cx.warn(
                &key,
                "is not waited for: with network_mode, the pods would wait for each other",
            );
        } else if workloads
            .get(to)
            .is_some_and(|other| other.main.service.replicas() > 0)
            && let Some(workload) = workloads.get_mut(from)
        {
            let dependency = workload.dependencies.entry(to).or_default();
            dependency.restart |= wanted.restart;
            if wanted.condition != Condition::Started {
                dependency.condition = wanted.condition;
            }
        }
    }
}

/// Returns whether a workload depends on another one, also indirectly.
fn waits_for(workloads: &Workloads<'_, '_>, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(name) = pending.pop() {
        let dependencies = workloads
            .get(name)
            .into_iter()
            .flat_map(|workload| workload.dependencies.keys().copied());
        pending.extend(dependencies.filter(|name| seen.insert(*name)));
    }
    seen.contains(to)
}

// === impl Workload ===

impl<'a> Workload<'_, 'a> {
    pub fn key(&self) -> Key<'a> {
        Key::of(self.main.service)
    }

    pub fn deploy(&self) -> Option<&'a Deploy> {
        self.main.service.deploy.as_ref()
    }

    pub fn update_order(&self) -> Option<&'a str> {
        self.deploy()?.update_config.as_ref()?.order.as_deref()
    }

    pub fn network_mode(&self) -> &'a str {
        self.main
            .service
            .network_mode
            .as_deref()
            .unwrap_or_default()
    }

    /// Returns the labels that select its pods.
    pub fn selector(&self, cx: &Context<'_>) -> Value {
        json!({APP_LABEL: cx.options.name, SERVICE_LABEL: service_label(&self.main.service.name)})
    }
}
