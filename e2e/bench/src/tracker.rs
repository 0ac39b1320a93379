//! Follows with list and watch which pods or nodes meet a condition, and which have stopped meeting it.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::target::Target;

/// Time without a change of the numbers of objects after which waiting fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const PAGE_SIZE: usize = 2000;

/// Pod or node. Has only the fields that are needed, because parsing takes CPU time from the measured processes.
#[derive(Deserialize)]
pub struct Object<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow, default)]
    spec: Spec<'a>,
    /// Status of the object.
    #[serde(borrow, default)]
    pub status: Status<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata<'a> {
    name: &'a str,
    namespace: &'a str,
    resource_version: &'a str,
    deletion_timestamp: Option<IgnoredAny>,
    #[serde(rename = "continue")]
    next_page: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec<'a> {
    #[serde(rename = "nodeName")]
    node_name: &'a str,
    #[serde(rename = "podCIDR")]
    pod_cidr: &'a str,
    taints: Option<Vec<IgnoredAny>>,
}

/// Status of a pod or node.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status<'a> {
    /// Phase of a pod.
    pub phase: &'a str,
    #[serde(borrow)]
    conditions: Vec<Condition<'a>>,
}

#[derive(Deserialize)]
struct Condition<'a> {
    r#type: &'a str,
    status: &'a str,
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    object: Object<'a>,
}

#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow)]
    items: Vec<Object<'a>>,
}

/// Condition of the objects that a tracker counts.
pub type Predicate = fn(&Object<'_>) -> bool;

/// Whether a pod has a node.
pub fn is_bound(pod: &Object<'_>) -> bool {
    !pod.spec.node_name.is_empty()
}

/// Whether a pod or node is Ready and not being deleted.
pub fn is_ready(object: &Object<'_>) -> bool {
    object.metadata.deletion_timestamp.is_none()
        && object
            .status
            .conditions
            .iter()
            .any(|one| one.r#type == "Ready" && one.status == "True")
}

/// Whether a node is Ready, has a pod CIDR, and has no taint.
pub fn is_usable(node: &Object<'_>) -> bool {
    is_ready(node)
        && !node.spec.pod_cidr.is_empty()
        && node.spec.taints.as_ref().is_none_or(Vec::is_empty)
}

impl Object<'_> {
    fn key(&self) -> String {
        [self.metadata.namespace, "/", self.metadata.name].concat()
    }
}

/// Objects as `NAMESPACE/NAME`.
#[derive(Debug, Default)]
pub struct State {
    /// Objects that meet the condition.
    pub matching: HashSet<String>,
    /// Objects that have met the condition, and then at some time did not, or were deleted.
    pub left: HashSet<String>,
}

impl State {
    fn observe(&mut self, key: String, matches: bool) {
        if matches {
            self.matching.insert(key);
        } else if self.matching.remove(&key) {
            self.left.insert(key);
        }
    }

    fn replace(&mut self, matching: HashSet<String>) {
        self.left
            .extend(self.matching.difference(&matching).cloned());
        self.matching = matching;
    }
}

/// Background task that keeps a [`State`] current, until it is dropped.
pub struct Tracker {
    path: String,
    state: watch::Receiver<State>,
    _task: JoinSet<()>,
}

struct Reflector {
    target: Target,
    /// Path and field selector.
    query: String,
    predicate: Predicate,
    state: watch::Sender<State>,
    /// Last resourceVersion that was seen; `None` if a list is needed.
    revision: Option<String>,
}

// === impl Tracker ===

impl Tracker {
    /// Lists the objects at `path`, and then watches them. `fields` is a URL-encoded field selector, or empty.
    pub async fn start(
        target: &Target,
        path: &str,
        fields: &str,
        predicate: Predicate,
    ) -> Result<Tracker> {
        let (sender, state) = watch::channel(State::default());
        let query = format!("{path}?fieldSelector={fields}");
        let mut reflector = Reflector {
            target: target.clone(),
            query,
            predicate,
            state: sender,
            revision: None,
        };
        reflector.list().await?;
        let mut task = JoinSet::new();
        task.spawn(reflector.run());
        Ok(Tracker {
            path: path.to_owned(),
            state,
            _task: task,
        })
    }

    /// Returns the current state. The task waits until it is dropped.
    pub fn state(&self) -> watch::Ref<'_, State> {
        self.state.borrow()
    }

    /// Returns the number of objects that meet the condition.
    pub fn count(&self) -> usize {
        self.state().matching.len()
    }

    /// Waits until at least `count` objects meet the condition.
    pub async fn wait_for(&mut self, count: usize) -> Result<()> {
        self.wait_until(|state| state.matching.len() >= count)
            .await
            .with_context(|| format!("expected {count}"))
    }

    /// Waits until `done` is true. Fails if the state stops changing before.
    pub async fn wait_until(&mut self, done: impl Fn(&State) -> bool) -> Result<()> {
        let numbers = |state: &State| (state.matching.len(), state.left.len());
        loop {
            let before = numbers(&self.state());
            let changed = self
                .state
                .wait_for(|state| done(state) || numbers(state) != before);
            let Ok(state) = tokio::time::timeout(STALL_TIMEOUT, changed).await else {
                bail!(
                    "{}: {} objects are as expected, and no more for {STALL_TIMEOUT:?}",
                    self.path,
                    before.0
                );
            };
            if done(&*state?) {
                return Ok(());
            }
        }
    }
}

// === impl Reflector ===

impl Reflector {
    async fn run(mut self) {
        let mut reported = String::new();
        loop {
            let start = self.revision.clone();
            let result = match &start {
                Some(revision) => self.watch(revision).await,
                None => self.list().await,
            };
            if let Err(error) = result {
                let message = format!("{error:#}");
                if message != reported {
                    eprintln!("warning: watch of {}, will retry: {message}", self.query);
                    reported = message;
                }
                // Kubernetes ends watches during bursts. A delay would then count against it.
                if self.revision == start {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn list(&mut self) -> Result<()> {
        let mut connection = self.target.connect().await?;
        let mut matching = HashSet::new();
        let mut token = String::new();
        loop {
            let path = format!("{}&limit={PAGE_SIZE}&continue={token}", self.query);
            let body = connection.expect(&Method::GET, &path, Bytes::new()).await?;
            let list: List<'_> = serde_json::from_slice(&body)?;
            matching.extend(
                list.items
                    .iter()
                    .filter(|object| (self.predicate)(object))
                    .map(Object::key),
            );
            if list.metadata.next_page.is_empty() {
                self.revision = Some(list.metadata.resource_version.to_owned());
                self.state.send_modify(|state| state.replace(matching));
                return Ok(());
            }
            token = list
                .metadata
                .next_page
                .bytes()
                .map(|byte| format!("%{byte:02X}"))
                .collect();
        }
    }

    async fn watch(&mut self, revision: &str) -> Result<()> {
        let mut connection = self.target.connect().await?;
        let path = format!("{}&watch=true&resourceVersion={revision}", self.query);
        let response = connection.open(&Method::GET, &path, Bytes::new()).await?;
        if response.status() == StatusCode::GONE {
            self.revision = None;
        }
        ensure!(response.status().is_success(), "{}", response.status());
        let mut body = response.into_body();
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
            let Some(end) = buffer.iter().rposition(|byte| *byte == b'\n') else {
                continue;
            };
            self.apply(&buffer[..end])?;
            buffer.drain(..=end);
        }
        bail!("the server has ended it")
    }

    /// Applies complete lines of a watch. After an ERROR event, whose object is a Status, a list is needed.
    fn apply(&mut self, lines: &[u8]) -> Result<()> {
        self.revision = None;
        let events: Result<Vec<Event<'_>>, _> = serde_json::Deserializer::from_slice(lines)
            .into_iter()
            .collect();
        let last = || {
            String::from_utf8_lossy(
                lines
                    .rsplit(|byte| *byte == b'\n')
                    .next()
                    .unwrap_or_default(),
            )
        };
        let events = events.with_context(|| format!("unexpected event {}", last()))?;
        self.state.send_modify(|state| {
            for event in &events {
                state.observe(
                    event.object.key(),
                    event.r#type != "DELETED" && (self.predicate)(&event.object),
                );
            }
        });
        self.revision = events
            .last()
            .map(|event| event.object.metadata.resource_version.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_that_stop_matching_are_remembered() {
        let keys = |keys: &[&str]| {
            keys.iter()
                .map(|key| (*key).to_owned())
                .collect::<HashSet<_>>()
        };
        let mut state = State::default();
        for (key, matches) in [
            ("new", false),
            ("flaps", true),
            ("flaps", false),
            ("flaps", true),
            ("lost", true),
        ] {
            state.observe(key.to_owned(), matches);
        }
        state.replace(keys(&["flaps", "new"]));
        assert_eq!(
            (state.matching, state.left),
            (keys(&["flaps", "new"]), keys(&["flaps", "lost"]))
        );
    }

    #[test]
    fn error_event_is_not_taken_for_an_object() {
        let event = r#"{"type":"ERROR","object":{"kind":"Status","metadata":{},"status":"Failure","code":410}}"#;
        assert!(serde_json::from_str::<Event<'_>>(event).is_err());
    }
}
