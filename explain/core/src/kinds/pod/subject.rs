//! The pod that is explained: its containers, its events, and the place at which its spec can be changed.

use std::borrow::Borrow;
use std::cell::OnceCell;

use api_typed::pod::{container_statuses, is_sidecar};
use api_typed::pod_failure::{self, ContainerFailure};
use explain_types::fix::{Fix, RESTARTED_AT, Write};
use explain_types::{Finding, ObjectId};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStatus, Event, Pod, PodSpec,
};
use serde_json::Value;

use crate::context::Context;
use crate::view::{PodTemplate, last_seen};
use crate::write_request::value_at;

/// Maximum number of names in an enumeration.
const MAX_LISTED: usize = 8;

/// Pod that is explained.
pub struct Subject<'a> {
    pub cx: &'a Context<'a>,
    pub pod: &'a Pod,
    pub spec: &'a PodSpec,
    events: OnceCell<Vec<PodEvent>>,
}

/// Container with its status. It is displayed as `container main` or `init container setup`.
#[derive(derive_more::Display)]
#[display("{}container {}", if self.is_init { "init " } else { "" }, spec.name)]
pub struct PodContainer<'a> {
    /// Its pod.
    pub subject: &'a Subject<'a>,
    pub spec: &'a Container,
    pub status: Option<&'a ContainerStatus>,
    /// Whether it is in `initContainers`, as sidecars are.
    pub is_init: bool,
    index: usize,
}

/// Event about the pod.
pub struct PodEvent {
    pub reason: String,
    /// Message without the values of the pod's Secrets.
    pub message: String,
    /// Time of the last occurrence.
    pub time: Timestamp,
    /// Number of occurrences.
    pub count: i32,
    field_path: String,
}

// === impl Subject ===

impl<'a> Subject<'a> {
    pub fn new(cx: &'a Context<'a>, pod: &'a Pod, spec: &'a PodSpec) -> Self {
        Self {
            cx,
            pod,
            spec,
            events: OnceCell::new(),
        }
    }

    pub fn id(&self) -> ObjectId {
        ObjectId::of(self.pod)
    }

    /// Returns the seconds since `time`.
    pub fn age(&self, time: Timestamp) -> i64 {
        self.cx.age(time).as_secs()
    }

    /// Whether the caller may read an object of the core group. Optional checks use it to name no missing permission.
    pub fn may_get(&self, resource: &str, namespace: &str, name: &str) -> bool {
        self.cx.may_get("", resource, namespace, name)
    }

    /// Returns the init containers, then the regular ones.
    pub fn containers(&self) -> Vec<PodContainer<'_>> {
        let pod = self.pod;
        let spec = self.spec;
        let init = spec
            .init_containers
            .iter()
            .flatten()
            .enumerate()
            .map(|item| (true, item));
        let all = init.chain(spec.containers.iter().enumerate().map(|item| (false, item)));
        all.map(|(is_init, (index, spec))| {
            let status = container_statuses(pod).find(|status| status.name == spec.name);
            PodContainer {
                subject: self,
                spec,
                status,
                is_init,
                index,
            }
        })
        .collect()
    }

    /// Returns the events about the pod, oldest first.
    pub fn events(&self) -> &[PodEvent] {
        self.events.get_or_init(|| {
            // The answer names a permission that is missing.
            let events = self.cx.events_named_after(self.pod).unwrap_or_default();
            let mut events: Vec<PodEvent> =
                events.iter().map(|event| self.pod_event(event)).collect();
            events.sort_by_key(|event| event.time);
            events
        })
    }

    /// Adds the change of a field of the pod to a fix, at the workload. The fix stays advice if that has changed.
    pub fn set(&self, fix: Fix, path: &str, value: impl Into<Value>) -> Fix {
        let template = self.cx.pod_template(self.pod);
        match self.template_field(&template, path) {
            Some(field) => fix.set(template.object, field, value),
            None => fix,
        }
    }

    /// Returns the write of `rollout restart`, if the workload of the pod has rollouts.
    pub fn restart(&self) -> Option<Write> {
        let template = self.cx.pod_template(self.pod);
        let field = template.field(RESTARTED_AT);
        let has_rollouts =
            ["DaemonSet", "Deployment", "StatefulSet"].contains(&template.object.kind.as_str());
        has_rollouts.then(|| Write::set(template.object, field, format!("{:.0}", self.cx.now())))
    }

    /// Returns the path of a field in the workload; `None` if the workload has changed there since the pod was made.
    fn template_field(&self, template: &PodTemplate, path: &str) -> Option<String> {
        let pod = self.cx.get_json(&self.id()).ok()??;
        let workload = self.cx.get_json(&template.object).ok()??;
        // Admission and the StatefulSet controller insert containers and volumes, so only their names are reliable.
        let (list, rest) = path.split_once('[')?;
        let (index, rest) = rest.split_once(']')?;
        let name = value_at(&pod, &format!("{list}[{index}].name"))?;
        let list = template.field(list);
        let index = value_at(&workload, &list)?
            .as_array()?
            .iter()
            .position(|item| item["name"] == *name)?;
        let field = format!("{list}[{index}]{rest}");
        let is_current = match (value_at(&workload, &field), value_at(&pod, path)) {
            // Resources have defaults that only pods get.
            (None, Some(_)) => path.contains(".resources."),
            (written, actual) => written == actual,
        };
        is_current.then_some(field)
    }

    fn pod_event(&self, event: &Event) -> PodEvent {
        let time = last_seen(event);
        let mut message = event.message.clone().unwrap_or_default();
        // Probes and hooks quote the output of the pod's programs.
        if message.contains(" probe ") || message.contains("Hook") {
            message = self.cx.mask_secrets(self.pod, &message);
        }
        let field_path = event.involved_object.field_path.clone().unwrap_or_default();
        let count = event
            .series
            .as_ref()
            .and_then(|series| series.count)
            .or(event.count)
            .unwrap_or(1);
        PodEvent {
            reason: event.reason.clone().unwrap_or_default(),
            message,
            time,
            count,
            field_path,
        }
    }
}

// === impl PodContainer ===

impl<'a> PodContainer<'a> {
    /// Returns the path of the container in the pod.
    pub fn path(&self) -> String {
        format!(
            "spec.{}[{}]",
            if self.is_init {
                "initContainers"
            } else {
                "containers"
            },
            self.index
        )
    }

    /// Returns the path of a field of the container.
    pub fn field(&self, field: &str) -> String {
        format!("{}.{field}", self.path())
    }

    /// Returns what is wrong with it.
    pub fn failure(&self) -> Option<ContainerFailure<'a>> {
        pod_failure::of_container(self.subject.pod, self.status?, self.subject.cx.now())
    }

    /// Returns the last event about it whose message contains `text`.
    pub fn last_event(&self, text: &str) -> Option<&'a PodEvent> {
        let name = format!("{{{}}}", self.spec.name);
        let mut events = self.subject.events().iter();
        events.rfind(|event| event.field_path.ends_with(&name) && event.message.contains(text))
    }

    /// Returns a broken finding about it. The message continues `container main`.
    pub fn broken(&self, reason: &str, message: &str) -> Finding {
        let message = format!("has a problem: {self} {message}");
        Finding::broken(reason, self.subject.id(), message).field(self.path())
    }

    /// Like [`Subject::set`], for one of its fields.
    pub fn set(&self, fix: Fix, field: &str, value: impl Into<Value>) -> Fix {
        self.subject.set(fix, &self.field(field), value)
    }

    /// Whether later containers wait for its end.
    pub fn must_complete(&self) -> bool {
        self.is_init && !is_sidecar(self.spec)
    }

    pub fn state(&self) -> Option<&'a ContainerState> {
        self.status?.state.as_ref()
    }

    pub fn running_since(&self) -> Option<Timestamp> {
        Some(self.state()?.running.as_ref()?.started_at.as_ref()?.0)
    }

    /// Returns the exit that is the present state.
    pub fn current_exit(&self) -> Option<&'a ContainerStateTerminated> {
        self.state()?.terminated.as_ref()
    }

    /// Returns the last exit, also if the container has been restarted since.
    pub fn last_exit(&self) -> Option<&'a ContainerStateTerminated> {
        self.current_exit().or(self
            .status?
            .last_state
            .as_ref()
            .and_then(|state| state.terminated.as_ref()))
    }

    /// Whether an instance was created after the last exit, whose log is then the previous one.
    pub fn has_next_instance(&self) -> bool {
        let last = self
            .status
            .and_then(|status| pod_failure::exits(status).pop());
        last.is_some_and(|(restarts, _)| restarts < self.restarts())
    }

    pub fn restarts(&self) -> i32 {
        self.status.map_or(0, |status| status.restart_count)
    }

    /// Returns the command and the arguments.
    pub fn words(&self) -> Vec<&'a str> {
        let spec = self.spec;
        spec.command
            .iter()
            .chain(&spec.args)
            .flatten()
            .map(String::as_str)
            .collect()
    }

    /// Returns the words after `sh -c`, if a shell runs the command.
    pub fn script(&self) -> Option<Vec<&'a str>> {
        let mut words = self.words();
        let shell = words.iter().position(|word| is_shell(word))?;
        let is_flag =
            |word: &&str| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
        let flag = words.iter().skip(shell).position(is_flag)?;
        words.drain(..=shell + flag);
        words.retain(|word| *word != "--");
        Some(words)
    }

    /// Returns the command, the arguments and the literal values of variables.
    pub fn settings(&self) -> Vec<&'a str> {
        let spec = self.spec;
        let words = self.words().into_iter();
        words
            .chain(
                spec.env
                    .iter()
                    .flatten()
                    .filter_map(|variable| variable.value.as_deref()),
            )
            .collect()
    }
}

/// Formats seconds as the column AGE does.
pub fn duration(seconds: impl TryInto<i64>) -> String {
    api::time::human_duration(SignedDuration::from_secs(
        seconds.try_into().unwrap_or(i64::MAX),
    ))
}

/// Whether a text contains one of the lower-case `parts`, in any case.
pub fn mentions(text: &str, parts: &[&str]) -> bool {
    let text = text.to_lowercase();
    parts.iter().any(|part| text.contains(part))
}

pub fn is_shell(program: &str) -> bool {
    ["sh", "bash", "ash", "dash"].contains(&program.rsplit('/').next().unwrap_or_default())
}

/// Enumerates the first names.
pub fn listed(names: &[impl Borrow<str>]) -> String {
    match names.get(..MAX_LISTED) {
        _ if names.is_empty() => "none".to_owned(),
        Some(first) if names.len() > MAX_LISTED => format!("{}, ...", first.join(", ")),
        _ => names.join(", "),
    }
}
