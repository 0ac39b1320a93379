//! Follows the logs of all pods of a workload, a service or a selector, including those that are created later.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use api_typed::app::{APP_LABEL, App};
use client::ClientError;
use client::core::object::ObjectRef;
use client::params::ListParams;
use client::watch::OwnedRawWatchEvent;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use registry_core::build::pod::LABEL as BUILD_LABEL;
use serde_json::Value;
use tokio::sync::{mpsc, watch};

use super::container_stream::{ContainerStream, StreamOptions};
use super::follower::{Follower, Instance, retry_delay};
use crate::client_config::{CliSession, text_at};
use crate::error::{Error, Result, message};
use crate::pod_lookup;
use crate::resource_builder::take_items;
use crate::terminal_text::escape;

/// ANSI codes of the colours of prefixes. Red is left out, because it suggests an error.
const COLORS: [u8; 10] = [32, 33, 34, 35, 36, 92, 93, 94, 95, 96];
/// Label of a pod with the name of its Job.
const JOB_NAME: &str = "batch.kubernetes.io/job-name";
/// Interval at which a Job is checked for its end.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Pods and containers to follow.
#[derive(Clone, Default)]
pub struct Selection {
    /// Label selector.
    pub labels: String,
    /// Name of the only pod.
    pub pod: Option<String>,
    /// Whether it is the pod of a build, whose log can only be searched.
    pub is_build: bool,
    /// Job whose end ends the command.
    pub job: Option<ObjectRef>,
    /// Name of the CronJob that has scheduled the pods.
    pub cron_job: Option<String>,
    /// Container to follow instead of the default one.
    pub container: Option<String>,
    /// Whether to follow all containers of each pod.
    pub all_containers: bool,
    /// Number of existing lines to show.
    pub tail: Option<u64>,
    /// Maximum number of running containers.
    pub max_streams: Option<usize>,
    /// Whether to continue with the other containers after an error.
    pub ignores_errors: bool,
    /// Time of the last line that a search has shown, by pod and container.
    pub last_times: BTreeMap<(String, String), Timestamp>,
}

enum PodEvent {
    Listed(Vec<Value>),
    Changed(Value),
    Deleted(Value),
}

struct FollowedPod {
    color: u8,
    /// Latest status of each followed container. Dropping a sender lets its stream finish.
    containers: BTreeMap<String, watch::Sender<Option<Instance>>>,
}

struct PodSet<'a> {
    session: &'a CliSession,
    selection: &'a Selection,
    options: &'a StreamOptions,
    has_colors: bool,
    has_listed: bool,
    /// Pods by UID.
    pods: BTreeMap<String, FollowedPod>,
    streams: FuturesUnordered<BoxFuture<'a, Result<bool>>>,
}

/// Returns whether stdout may have colours.
pub fn allows_color() -> bool {
    std::io::stdout().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Returns the colour for a name, which is always the same.
pub fn color_of(name: &str) -> u8 {
    COLORS[name.bytes().map(usize::from).sum::<usize>() % COLORS.len()]
}

/// Prints the logs until the command is interrupted, or the Job has finished.
pub fn follow<'a>(
    session: &'a CliSession,
    selection: &'a Selection,
    options: &'a StreamOptions,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(follow_pods(session, selection, options))
}

async fn follow_pods(
    session: &CliSession,
    selection: &Selection,
    options: &StreamOptions,
) -> Result<()> {
    let has_colors = allows_color();
    let pods = BTreeMap::new();
    let streams = FuturesUnordered::new();
    let mut set = PodSet {
        session,
        selection,
        options,
        has_colors,
        has_listed: false,
        pods,
        streams,
    };
    let (sender, mut events) = mpsc::channel(16);
    let mut watching = watch_pods(session, selection, sender).boxed().fuse();
    let mut is_watching = true;
    let mut is_complete = true;
    while is_watching || !set.streams.is_empty() {
        tokio::select! {
            biased;
            result = &mut watching => result?,
            event = events.recv(), if is_watching => match event {
                Some(event) => set.handle(event)?,
                None => {
                    is_watching = false;
                    set.pods.clear();
                }
            },
            Some(result) = set.streams.next() => match result {
                Ok(has_all_lines) => is_complete &= has_all_lines,
                Err(error) if selection.ignores_errors && !error.is_broken_pipe() => error.print(),
                Err(error) => return Err(error),
            },
        }
    }
    if is_complete || selection.ignores_errors {
        Ok(())
    } else {
        Err(Error::Exit(1))
    }
}

/// Sends the changes of pods. Only returns after an error, or after the last state of a finished Job.
async fn watch_pods(
    session: &CliSession,
    selection: &Selection,
    events: mpsc::Sender<PodEvent>,
) -> Result<()> {
    let params = selection.list_params();
    // A server that is unreachable from the start is an error.
    let first = list(session, &params, &events).await;
    let mut version = Some(first.map_err(|error| session.connection_error(error.into()))?);
    let mut has_finished = false;
    let mut retries = 0;
    loop {
        let step = async {
            let Some(listed) = version.take() else {
                version = Some(list(session, &params, &events).await?);
                return Ok(has_finished);
            };
            let params = ListParams {
                resource_version: Some(listed),
                ..params.clone()
            };
            tokio::select! {
                result = forward_changes(session, &params, &events) => result?,
                result = job_finished(session, selection.job.as_ref()) => {
                    result?;
                    has_finished = true;
                }
            }
            Ok::<bool, ClientError>(false)
        };
        let result = step.await;
        match result {
            Ok(true) => return Ok(()),
            Ok(false) => retries = 0,
            Err(error) if error.is_transient() || error.is_expired() => {
                if retries == 0 {
                    report!("Warning: cannot watch pods, retrying: {error}");
                }
                retries += 1;
            }
            Err(error) => return Err(error.into()),
        }
        if version.is_none() {
            tokio::time::sleep(retry_delay(retries)).await;
        }
    }
}

/// Sends all pods, and returns the resource version of the list.
async fn list(
    session: &CliSession,
    params: &ListParams,
    events: &mpsc::Sender<PodEvent>,
) -> Result<String, ClientError> {
    let mut page = session
        .client
        .list_page(&pod_lookup::resource(), session.scope(false), params)
        .await?;
    let pods = take_items(&mut page);
    // The receiver outlives this future.
    let _ = events.send(PodEvent::Listed(pods)).await;
    Ok(text_at(&page, "/metadata/resourceVersion").to_owned())
}

/// Sends the events of one watch request.
async fn forward_changes(
    session: &CliSession,
    params: &ListParams,
    events: &mpsc::Sender<PodEvent>,
) -> Result<(), ClientError> {
    let mut lines = session
        .client
        .watch(&pod_lookup::resource(), session.scope(false), params, None)
        .await?;
    while let Some(batch) = lines.next_batch().await? {
        for line in batch {
            // A stopping server can cut a line. The next list has the change.
            let Ok(event) = OwnedRawWatchEvent::parse(&line) else {
                return Ok(());
            };
            let pod: Value =
                serde_json::from_str(event.object.get()).map_err(ClientError::Decode)?;
            let event = match event.kind.as_str() {
                "ADDED" | "MODIFIED" => PodEvent::Changed(pod),
                "DELETED" => PodEvent::Deleted(pod),
                "ERROR" => return Ok(()),
                _ => continue,
            };
            // The receiver outlives this future.
            let _ = events.send(event).await;
        }
    }
    Ok(())
}

/// Waits until a Job has finished or is deleted. Without a Job, it never returns.
async fn job_finished(session: &CliSession, job: Option<&ObjectRef>) -> Result<(), ClientError> {
    let Some(target) = job else {
        return std::future::pending().await;
    };
    loop {
        let Some(job) = client::unless_missing(session.client.get_object(target).await)? else {
            return Ok(());
        };
        if ["Complete", "Failed"]
            .into_iter()
            .any(|kind| pod_lookup::condition(&job, kind) == "True")
        {
            return Ok(());
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    }
}

// === impl Selection ===

impl Selection {
    /// Selects the pod of a build.
    pub fn of_build(name: &str) -> Self {
        Self {
            labels: format!("{BUILD_LABEL}={name}"),
            is_build: true,
            ..Self::default()
        }
    }

    /// Selects a pod, or the pods of an App or a build. The name is enough for these, so they may have been deleted.
    pub fn by_name(target: &ObjectRef) -> Option<Self> {
        let resource = &target.resource;
        let name = target.key.name.to_string();
        if resource.is::<Pod>() {
            Some(Self {
                pod: Some(name),
                ..Self::default()
            })
        } else if resource.is::<App>() {
            Some(Self {
                labels: format!("{APP_LABEL}={name}"),
                ..Self::default()
            })
        } else {
            (resource.group == "orlop.dev" && resource.plural == "builds")
                .then(|| Self::of_build(&name))
        }
    }

    /// Selects the pods of an object.
    pub fn of(target: ObjectRef, object: &Value) -> Result<Self> {
        if let Some(selection) = Self::by_name(&target) {
            return Ok(selection);
        }
        let kind = text_at(object, "/kind");
        if kind == "CronJob" {
            let cron_job = Some(text_at(object, "/metadata/name").to_owned());
            return Ok(Self {
                labels: JOB_NAME.to_owned(),
                cron_job,
                ..Self::default()
            });
        }
        let labels = pod_lookup::required_selector(object)?;
        Ok(Self {
            labels,
            job: (kind == "Job").then_some(target),
            ..Self::default()
        })
    }

    /// Returns the parameters of a request for the pods.
    pub(super) fn list_params(&self) -> ListParams {
        let field_selector = self
            .pod
            .as_ref()
            .map(|name| format!("metadata.name={name}"));
        ListParams {
            field_selector,
            ..ListParams::all().labels(self.labels.as_str())
        }
    }

    /// Whether a pod with matching labels is selected. The pods of a CronJob are named `CRONJOB-MINUTES-SUFFIX`, and a
    /// long name keeps five digits.
    pub(super) fn includes(&self, pod: &str) -> bool {
        let Some(cron_job) = &self.cron_job else {
            return true;
        };
        let minutes = pod
            .strip_prefix(&format!("{cron_job}-"))
            .and_then(|rest| rest.get(..5));
        minutes.is_some_and(|minutes| minutes.bytes().all(|byte| byte.is_ascii_digit()))
    }
}

// === impl PodSet ===

impl PodSet<'_> {
    fn handle(&mut self, event: PodEvent) -> Result<()> {
        match event {
            PodEvent::Listed(pods) => {
                let uids: BTreeSet<&str> = pods
                    .iter()
                    .map(|pod| text_at(pod, "/metadata/uid"))
                    .collect();
                self.pods.retain(|uid, _| uids.contains(uid.as_str()));
                for pod in &pods {
                    self.update(pod);
                }
                if !self.has_listed && self.pods.is_empty() {
                    if self.options.sink.is_none() {
                        report!(
                            "No pods found in {} namespace, waiting for them.",
                            self.session.namespace
                        );
                    }
                } else if !self.has_listed && self.streams.is_empty() {
                    return message("no pod has this container; choose another one with -c");
                }
                self.has_listed = true;
            }
            PodEvent::Changed(pod) => self.update(&pod),
            PodEvent::Deleted(pod) => {
                self.update(&pod);
                self.pods.remove(text_at(&pod, "/metadata/uid"));
            }
        }
        let Some(limit) = self.selection.max_streams else {
            return Ok(());
        };
        let statuses = self.pods.values().flat_map(|pod| pod.containers.values());
        let running = statuses.filter(|status| {
            status
                .borrow()
                .as_ref()
                .is_some_and(|instance| instance.is_running)
        });
        check_stream_limit(running.count(), limit)
    }

    /// Passes the status of a pod to its streams, and starts those that are missing.
    fn update(&mut self, pod: &Value) {
        let session = self.session;
        let selection = self.selection;
        if !selection.includes(text_at(pod, "/metadata/name")) {
            return;
        }
        let uid = text_at(pod, "/metadata/uid");
        let (mut followed, is_new) = match self.pods.remove(uid) {
            Some(followed) => (followed, false),
            None => (
                FollowedPod {
                    color: self.least_used_color(),
                    containers: BTreeMap::new(),
                },
                true,
            ),
        };
        let mut names = Vec::new();
        if selection.all_containers {
            names.extend(
                pod_lookup::containers(pod)
                    .into_iter()
                    .map(|(name, _)| name.to_owned()),
            );
        } else if is_new {
            match pod_lookup::container(pod, selection.container.as_deref()) {
                Ok(name) => names.push(name),
                // Pods of another revision can have other containers.
                Err(error) => report!("Warning: {error}"),
            }
        }
        names.retain(|name| !followed.containers.contains_key(name));
        for container in names {
            let initial = if self.has_listed {
                None
            } else {
                Instance::of(pod, &container)
            };
            let key = (text_at(pod, "/metadata/name").to_owned(), container.clone());
            let follower = match selection.last_times.get(&key).copied() {
                Some(time) if !self.has_listed => Follower::after(initial, time),
                _ => Follower::new(initial, selection.tail),
            };
            let (sender, status) = watch::channel(None);
            let color = self.has_colors.then_some(followed.color);
            let stream = ContainerStream {
                client: &session.client,
                options: self.options,
                pod: pod_lookup::target(pod),
                uid: uid.to_owned(),
                container: container.clone(),
                prefix: prefix(text_at(pod, "/metadata/name"), &container, color),
                follower,
            };
            self.streams.push(stream.run(status).boxed());
            followed.containers.insert(container, sender);
        }
        for (container, sender) in &followed.containers {
            if let Some(status) = Instance::of(pod, container) {
                sender.send_replace(Some(status));
            }
        }
        self.pods.insert(uid.to_owned(), followed);
    }

    fn least_used_color(&self) -> u8 {
        let uses = |color: &u8| self.pods.values().filter(|pod| pod.color == *color).count();
        COLORS.into_iter().min_by_key(uses).unwrap_or_default()
    }
}

/// Returns kubectl's error if there are more streams than `--max-log-requests` allows.
pub(super) fn check_stream_limit(streams: usize, limit: usize) -> Result<()> {
    if streams <= limit {
        return Ok(());
    }
    message(format!(
        "you are attempting to follow {streams} log streams, but maximum allowed concurrency is {limit}, use --max-log-requests to increase the limit"
    ))
}

pub(super) fn prefix(pod: &str, container: &str, color: Option<u8>) -> String {
    let name = escape(&format!("[pod/{pod}/{container}]")).into_owned();
    match color {
        Some(color) => format!("\x1b[{color}m{name}\x1b[0m "),
        None => format!("{name} "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_prefix_has_a_color() {
        assert_eq!(prefix("web", "main", None), "[pod/web/main] ");
        assert_eq!(
            prefix("web", "main", Some(32)),
            "\x1b[32m[pod/web/main]\x1b[0m "
        );
    }

    #[test]
    fn cron_job_includes_only_the_pods_of_its_jobs() {
        let selection = Selection {
            cron_job: Some("mail".to_owned()),
            ..Selection::default()
        };
        let jobs = [
            ("mail-29000000", true),
            ("mail-eu-29000000", false),
            ("mail-2-29000000", false),
        ];
        for (job, expected) in jobs {
            assert_eq!(
                selection.includes(&format!("{job}-x7k2p")),
                expected,
                "{job}"
            );
        }
    }
}
