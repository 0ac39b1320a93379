//! Says why a revision has failed: the answer of `orlop why`, and the last lines of the failing container.
//!
//! A rollback deletes the failing pods, so both are collected while the rollout runs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use api_typed::app::{APP_LABEL, Revision};
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod;
use client::Client;
use client::core::object::ObjectRef;
use client::params::ListParams;
use explain_types::Verdict;
use explain_types::render::render;
use explain_types::review::Question;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{ContainerState, ContainerStatus, Pod};
use kubectl::report;

use crate::cluster::Target;

/// Time between two looks at the pods.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a pod that is not ready is examined, and examined again.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum time for one request. The rollout's result does not depend on any of them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of last lines of a container.
const LOG_LINES: usize = 20;
/// Maximum number of workloads whose logs are printed if none is to blame.
const MAX_WORKLOADS: usize = 3;

/// Explanations and logs of the failing pods of an App.
pub struct Diagnosis<'a> {
    target: &'a Target,
    /// Latest evidence by workload.
    evidence: RefCell<BTreeMap<String, Evidence>>,
}

#[derive(Clone)]
struct Evidence {
    /// Pod that was examined last.
    suspect: Option<Suspect>,
    /// When that was, or else when the workload first had a suspect.
    at: Instant,
    why: Option<String>,
    logs: Option<String>,
    /// Whether the user was told during the rollout.
    is_reported: bool,
}

/// A pod that may fail a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Suspect {
    pod: String,
    /// Container whose log is of interest. None has started without it.
    container: Option<String>,
    /// Whether that is the log of its previous run.
    is_previous: bool,
    /// If the container has crashed: the number of its restarts.
    crash: Option<i32>,
}

/// Returns the workload of a pod as `KIND/NAME`.
fn workload_of(pod: &Pod) -> String {
    match pod.controller() {
        Some(owner) if owner.kind == ReplicaSet::KIND => {
            format!("Deployment/{}", owner.name.rsplit_once('-').map_or(&*owner.name, |(name, _)| name))
        }
        Some(owner) => format!("{}/{}", owner.kind, owner.name),
        None => format!("Pod/{}", pod.name()),
    }
}

/// Returns what is wrong with a pod. Containers of a pod that is being deleted are killed, which is no crash.
fn suspect(pod: &Pod) -> Option<Suspect> {
    if pod.is_terminating() || pod::phase(pod) == "Succeeded" {
        return None;
    }
    let exit_code = |state: &Option<ContainerState>| Some(state.as_ref()?.terminated.as_ref()?.exit_code);
    let has_crashed = |it: &&ContainerStatus| {
        exit_code(&it.state).map_or(exit_code(&it.last_state).is_some(), |code| code != 0 || !it.ready)
    };
    let is_running = |it: &&ContainerStatus| it.state.as_ref().is_some_and(|state| state.running.is_some());
    let crashed =
        pod::container_statuses(pod).filter(has_crashed).max_by_key(|it| (!it.ready, it.restart_count));
    let container = crashed.or_else(|| pod::container_statuses(pod).filter(is_running).find(|it| !it.ready));
    (crashed.is_some() || !pod::is_ready(pod)).then(|| Suspect {
        pod: pod.name().to_owned(),
        container: container.map(|it| it.name.clone()),
        is_previous: crashed.is_some_and(|it| exit_code(&it.state).is_none()),
        crash: crashed.map(|it| it.restart_count),
    })
}

/// Returns the newest suspect of each workload. One that has crashed comes before one that is not ready.
fn suspects(pods: &[Pod]) -> BTreeMap<String, Suspect> {
    let mut all: Vec<_> = pods.iter().filter_map(|pod| Some((pod, suspect(pod)?))).collect();
    all.sort_by_key(|(pod, suspect)| (pod.creation_timestamp(), suspect.crash));
    all.into_iter().map(|(pod, suspect)| (workload_of(pod), suspect)).collect()
}

// === impl Evidence ===

impl Evidence {
    fn new() -> Self {
        Self { suspect: None, at: Instant::now(), why: None, logs: None, is_reported: false }
    }
}

// === impl Diagnosis ===

impl<'a> Diagnosis<'a> {
    /// Returns a diagnosis without evidence.
    pub fn new(target: &'a Target) -> Self {
        Self { target, evidence: RefCell::default() }
    }

    /// Examines pods that crash or do not get ready, and reports the first problem of each workload.
    pub async fn collect(&self) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            for (workload, suspect) in suspects(&self.pods().await) {
                let is_due = {
                    let mut evidence = self.evidence.borrow_mut();
                    let known = evidence.entry(workload.clone()).or_insert_with(Evidence::new);
                    let is_new_crash = suspect.crash.is_some() && known.suspect.as_ref() != Some(&suspect);
                    is_new_crash || known.at.elapsed() >= PATIENCE
                };
                if is_due {
                    self.examine(&workload, suspect, true).await;
                }
            }
        }
    }

    /// Prints the evidence about a revision that has failed, or about an App that is not ready.
    pub async fn print(&self, failed: Option<&Revision>) {
        let pods = self.pods().await;
        let mut current = suspects(&pods);
        let blamed = match failed {
            Some(revision) => revision.workload.clone(),
            None => current.keys().next().cloned(),
        };
        if let Some((workload, suspect)) = blamed.as_ref().and_then(|name| current.remove_entry(name)) {
            self.examine(&workload, suspect, false).await;
        }
        let evidence = blamed.as_ref().and_then(|name| self.evidence.borrow().get(name).cloned());
        let (why, logs) = evidence.map(|it| (it.why, it.logs)).unwrap_or_default();
        let why = match why {
            Some(why) => Some(why),
            None => self.why("apps.orlop.dev", &self.target.name).await.map(|(_, text)| text),
        };
        let unanswered = || format!("`orlop why {}` has given no answer", self.target.argument());
        report!("\n{}\n", why.unwrap_or_else(unanswered).trim_end());
        match (logs, failed) {
            (Some(logs), _) => report!("{logs}\n"),
            (None, Some(revision)) if blamed.is_none() => self.print_new_pods(&pods, revision).await,
            _ => {}
        }
    }

    /// Prints the logs of pods that a revision has created. After errors at the gateway, they all look healthy.
    async fn print_new_pods(&self, pods: &[Pod], revision: &Revision) {
        let is_new = |pod: &&Pod| {
            let created = Some(pod.creation_timestamp());
            let start = revision.started_at.as_ref();
            let end = revision.ready_at.as_ref();
            pod::phase(pod) == "Running" && created >= start.map(|it| it.0) && created <= end.map(|it| it.0)
        };
        let by_workload: BTreeMap<_, _> =
            pods.iter().filter(is_new).map(|pod| (workload_of(pod), pod)).collect();
        for pod in by_workload.into_values().take(MAX_WORKLOADS) {
            let container =
                pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|it| it.name.clone());
            let suspect = Suspect { pod: pod.name().to_owned(), container, is_previous: false, crash: None };
            self.logs(&suspect).await.iter().for_each(|logs| report!("{logs}\n"));
        }
    }

    /// Renews the evidence about a workload. What cannot be read any more stays.
    async fn examine(&self, workload: &str, suspect: Suspect, is_live: bool) {
        let (why, logs) = tokio::join!(self.why("pods", &suspect.pod), self.logs(&suspect));
        let mut evidence = self.evidence.borrow_mut();
        let known = evidence.entry(workload.to_owned()).or_insert_with(Evidence::new);
        (known.suspect, known.at, known.logs) = (Some(suspect), Instant::now(), logs.or(known.logs.take()));
        match why {
            Some((Verdict::Broken, text)) => {
                if is_live && !std::mem::replace(&mut known.is_reported, true) {
                    report!("warning: {}", text.lines().next().unwrap_or_default());
                }
                known.why = Some(text);
            }
            // A pod that has just restarted can look healthy.
            Some((Verdict::Starting, text)) if known.why.is_none() => known.why = Some(text),
            _ => {}
        }
    }

    async fn pods(&self) -> Vec<Pod> {
        let params = ListParams::all().labels(format!("{APP_LABEL}={}", self.target.name));
        let listed = optional(self.target.client.list::<Pod>(Some(&self.target.namespace), &params)).await;
        listed.map(|list| list.items).unwrap_or_default()
    }

    async fn why(&self, resource: &str, name: &str) -> Option<(Verdict, String)> {
        let resource = resource.to_owned();
        let name = name.to_owned();
        let namespace = self.target.namespace.clone();
        let question = Question { resource, name, namespace, ..Question::default() };
        let answer = optional(admin::why::ask(&self.target.client, &question)).await?;
        Some((answer.verdict, render(&answer)))
    }

    /// Returns the last lines of a container below a heading, unless there are none.
    async fn logs(&self, suspect: &Suspect) -> Option<String> {
        let Suspect { pod, container, is_previous, .. } = suspect;
        let container = container.as_ref()?;
        let key = ObjectKey::new(&*self.target.namespace, pod.as_str());
        let path = format!(
            "{}?container={container}&previous={is_previous}&tailLines={LOG_LINES}&limitBytes=65536",
            ObjectRef::of::<Pod>(key).path(Some("log"))
        );
        let request = Client::new_request(http::Method::GET, &path).ok()?;
        let bytes =
            optional(self.target.client.request_bytes(request)).await.filter(|bytes| !bytes.is_empty())?;
        let lines: Vec<_> = String::from_utf8_lossy(&bytes).lines().map(|line| format!("  {line}")).collect();
        Some(format!("Last lines of the container {container} in pod/{pod}:\n{}", lines.join("\n")))
    }
}

async fn optional<T, E>(request: impl Future<Output = Result<T, E>>) -> Option<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, second: u8, state: Value, last_state: Value) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "my-web-5d", "uid": "", "controller": true});
        let status = json!({"name": "web", "image": "", "imageID": "", "ready": false, "restartCount": 2,
            "state": state, "lastState": last_state});
        let pod = json!({
            "metadata": {"name": name, "creationTimestamp": format!("2026-01-01T00:00:0{second}Z"), "ownerReferences": [owner]},
            "status": {"containerStatuses": [status]},
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn log_is_that_of_the_run_that_has_crashed_in_the_newest_pod() {
        let crash = || json!({"terminated": {"exitCode": 1}});
        let check = |pods: &[Pod]| {
            let found = suspects(pods).remove("Deployment/my-web");
            found.map(|it| (it.pod, it.container.is_some(), it.is_previous, it.crash))
        };
        let old = pod("old", 1, crash(), json!({}));
        let mut new = pod("new", 2, json!({"running": {}}), crash());
        assert_eq!(check(&[new.clone(), old.clone()]), Some(("new".into(), true, true, Some(2))));
        new.metadata.deletion_timestamp = new.metadata.creation_timestamp.clone();
        assert_eq!(check(&[new, old]), Some(("old".into(), true, false, Some(2))));
        let pulling = pod("a", 1, json!({"waiting": {}}), json!({}));
        assert_eq!(check(&[pulling]), Some(("a".into(), false, false, None)));
        let initialized = pod("a", 1, json!({"terminated": {"exitCode": 0}}), json!({}));
        assert_eq!(check(&[initialized]).unwrap().3, Some(2), "a container that ends is not ready");
    }
}
