//! Checks the tags that Apps follow, and writes what [`api_typed::app::follow`] decides.

use std::collections::BTreeMap;
use std::time::Duration;

use api::json::fields::{items, text};
use api::names::is_dns1123_subdomain;
use api_typed::app::follow::{
    self, DEFAULT_INTERVAL, FollowedTag, MAX_FAILURES, MIN_INTERVAL, TagState,
};
use api_typed::app::{APP_LABEL, App, AppSpec, CHANGE_CAUSE};
use api_typed::object::Object as _;
use api_typed::pull_secrets::Keyring;
use axum::body::Body;
use futures::{StreamExt as _, stream};
use http::{Method, StatusCode};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::Secret;
use oci::name::{DEFAULT_TAG, FETCHED_PREFIX};
use oci::{Digest, ImageName};
use registry_core::node_api::{TAG_PATH, TagQuery};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{FailureLog, ROUND_INTERVAL};
use crate::clock::{Instant, sleep, timeout};
use crate::error::Error;
use crate::nodes::Nodes;
use crate::objects::{GROUP, Page};
use crate::registry::Registry;

const PARALLEL_CHECKS: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pull secrets that are read for one check.
const MAX_PULL_SECRETS: usize = 16;

/// Time of the last check, by the UID of the App, the tag, and the image that the App had for it.
type Checks = BTreeMap<[String; 3], Instant>;

/// Check of one tag of an App.
#[derive(Clone, Copy)]
struct Check<'a> {
    registry: &'a Registry,
    app: &'a App,
    reference: &'a str,
    deploys: bool,
}

/// Checks tags forever.
pub(super) async fn run(registry: &Registry) {
    let mut checks = Checks::new();
    let mut pause = ROUND_INTERVAL;
    let mut log = FailureLog::default();
    loop {
        sleep(pause).await;
        let result = round(registry, &mut checks).await;
        log.record("follow tags", result.map(|next| pause = next));
    }
}

/// Checks the tag of each App that has waited longest, so that slow registries cannot take the time of other Apps.
/// Returns the time until the next round.
async fn round(registry: &Registry, checks: &mut Checks) -> Result<Duration, Error> {
    let path = format!("{GROUP}/apps?labelSelector={}", follow::LABEL);
    let list: Page<Value> = registry.objects.get(&path).await?;
    let mut apps = Vec::new();
    for object in &list.items {
        match App::deserialize(object) {
            Ok(app) => apps.push(app),
            // The App controller reports the error, which could quote the App's environment.
            Err(_) => tracing::debug!(app = %object["metadata"]["name"], "skipping an invalid App"),
        }
    }

    let current: Vec<_> = apps
        .iter()
        .flat_map(|app| app.spec.follow.keys().map(move |tag| key(app, tag)))
        .collect();
    checks.retain(|key, _| current.contains(key));

    let mut pending = Vec::new();
    for app in apps.iter().filter(|app| app.is_settled()) {
        let tags = app
            .spec
            .follow
            .iter()
            .map(|(name, tag)| (checks.get(&key(app, name)), name, tag));
        let due =
            tags.filter(|(last, _, tag)| last.is_none_or(|last| last.elapsed() >= interval(tag)));
        let oldest = due.max_by_key(|(last, ..)| last.map_or(Duration::MAX, Instant::elapsed));
        if let Some((_, reference, tag)) = oldest {
            let check = Check {
                registry,
                app,
                reference,
                deploys: tag.deploy,
            };
            pending.push(async move { (key(app, reference), check.run().await) });
        }
    }

    let mut results = stream::iter(pending).buffer_unordered(PARALLEL_CHECKS);
    while let Some((key, result)) = results.next().await {
        match result {
            // The App has changed meanwhile, and the next round sees that.
            Err(error) if error.status == StatusCode::CONFLICT => continue,
            Err(error) => tracing::warn!(
                tag = key[1],
                "cannot record the check of a tag: {}",
                error.message
            ),
            Ok(()) => {}
        }
        checks.insert(key, Instant::now());
    }
    Ok(apps
        .iter()
        .flat_map(|app| app.spec.follow.values())
        .map(interval)
        .fold(ROUND_INTERVAL, Duration::min))
}

fn key(app: &App, reference: &str) -> [String; 3] {
    [app.uid(), reference, pinned(app, reference)].map(str::to_owned)
}

fn pinned<'a>(app: &'a App, reference: &str) -> &'a str {
    app.spec.images.get(reference).map_or("", String::as_str)
}

fn interval(tag: &FollowedTag) -> Duration {
    Duration::from_secs(
        tag.interval_seconds
            .unwrap_or(DEFAULT_INTERVAL)
            .max(MIN_INTERVAL)
            .into(),
    )
}

// === impl Check ===

impl Check<'_> {
    /// Checks one tag, and records the result or the failure on the App.
    async fn run(self) -> Result<(), Error> {
        let Self { app, reference, .. } = self;
        let mut state = app.tag_states().remove(reference).unwrap_or_default();
        state.add_tried(pinned(app, reference));

        match self.update(state.tried.clone()).await {
            Err(error) if error.status != StatusCode::CONFLICT => {
                state.failures = state.failures.saturating_add(1).min(MAX_FAILURES);
                state.error = format!("{:.300}", error.message);
                self.write(state, json!({})).await
            }
            result => result,
        }
    }

    /// Records the image that a tag has now. If the App has never had that, it becomes a revision with the same write.
    async fn update(self, tried: Vec<String>) -> Result<(), Error> {
        let Self {
            registry,
            app,
            reference,
            ..
        } = self;
        let latest = self.latest_image().await?;
        let pinned = pinned(app, reference).to_owned();
        let mut state = TagState {
            pinned,
            latest,
            tried,
            ..TagState::default()
        };
        if !self.deploys || state.has_tried(&state.latest) {
            return self.write(state, json!({})).await;
        }

        // A user may have deployed and undone the image since the last check.
        let namespace = app.namespace();
        let selector = format!("labelSelector={APP_LABEL}%3D{}", app.name());
        let path = format!("/apis/apps/v1/namespaces/{namespace}/controllerrevisions?{selector}");
        let stored: Page<ControllerRevision> = registry.objects.get(&path).await?;
        let latest = state.latest.clone();
        let is_known = stored
            .items
            .iter()
            .any(|revision| revision.data.0["images"][reference] == latest);
        let spec = if is_known {
            None
        } else {
            app.with_newer_image(reference, &latest, &stored.items)
        };
        if is_known || spec.is_some() {
            state.add_tried(&latest);
        }

        let cause = format!("newer image for the tag {reference}");
        let change = spec.map_or(json!({}), |AppSpec { objects, images, .. }| {
            let spec = json!({"objects": objects, "images": images, "rollbackTo": null, "stopJobs": null});
            json!({"metadata": {"annotations": {CHANGE_CAUSE: cause}}, "spec": spec})
        });
        self.write(state, change).await
    }

    /// Sends a merge patch with the state of a tag, unless it changes nothing. It fails if the App has changed.
    async fn write(self, state: TagState, mut patch: Value) -> Result<(), Error> {
        let Self {
            registry,
            app,
            reference,
            ..
        } = self;
        let mut states = app.tag_states();
        if states.get(reference) == Some(&state) && patch["spec"].is_null() {
            return Ok(());
        }

        states.insert(reference.to_owned(), state);
        patch["metadata"]["annotations"][follow::STATES] = json!(states).to_string().into();
        patch["metadata"]["resourceVersion"] = app.resource_version().into();
        let path = format!("{GROUP}/namespaces/{}/apps/{}", app.namespace(), app.name());
        registry.objects.submit(Method::PATCH, &path, &patch).await
    }

    /// Returns the image that a tag has now, where the App has got its present one: in the namespace, or in its registry.
    async fn latest_image(self) -> Result<String, Error> {
        let Self {
            registry,
            app,
            reference,
            ..
        } = self;
        let namespace = app.namespace();
        let advice = "log in to its registry on the computer that deploys, and deploy with --pull";
        let Some((name, _)) = pinned(app, reference).split_once('@') else {
            return Err(Error::unavailable(format!(
                "the App has no digest for it; {advice}"
            )));
        };
        let Ok(image) = name.parse::<ImageName>() else {
            return Ok(format!("{name}@{}", self.in_registry().await?));
        };
        if image.namespace != namespace
            || image.repository.starts_with(&format!("{FETCHED_PREFIX}/"))
        {
            return Err(Error::unavailable(format!(
                "the App has only a copy of the image; {advice}"
            )));
        }

        let tag = reference.rsplit_once(':').map(|(_, tag)| tag);
        let tag = tag.filter(|tag| !tag.contains('/')).unwrap_or(DEFAULT_TAG);
        let repository = registry.objects.image(&image).await?;
        let latest = repository
            .status
            .tags
            .get(tag)
            .map(|digest| format!("{name}@{digest}"));
        latest.ok_or_else(|| Error::unavailable(format!("{name} no longer has the tag {tag}")))
    }

    /// Lets a node look up a tag, with its mirrors. Only a node that has a pod of the namespace gets pull secrets.
    async fn in_registry(self) -> Result<Digest, Error> {
        let Self {
            registry,
            app,
            reference,
            ..
        } = self;
        let mut nodes = registry.cluster.connected_nodes();
        // Each check begins with another node, because one of them may lack a route to the registry.
        let first = usize::from(rand::random::<u16>()) % nodes.len().max(1);
        nodes.rotate_left(first);

        let namespace = app.namespace().to_owned();
        let mut query = TagQuery {
            namespace,
            reference: reference.to_owned(),
            credentials: Vec::new(),
        };
        let mut chosen = nodes.first();
        for node in &nodes {
            let has_pod = registry.cluster.has_pod(node, app.namespace()).await;
            if has_pod.map_err(|error| Error::unavailable(error.to_string()))? {
                let found = self.keyring().await?.lookup(reference);
                query.credentials = found
                    .into_iter()
                    .map(|login| (login.username, login.password))
                    .collect();
                chosen = Some(node);
                break;
            }
        }

        let node = chosen.ok_or_else(|| Error::unavailable("no node is connected"))?;
        let body = (Body::from(json!(query).to_string()), None);
        let lookup = async {
            let answer = registry
                .copies
                .nodes
                .write(node, Method::POST, TAG_PATH, body)
                .await?;
            Nodes::json::<Digest>(node, answer).await
        };
        let silent = |_| Error::unavailable(format!("node {node}: the registry does not respond"));
        let answer = timeout(LOOKUP_TIMEOUT, lookup).await.map_err(silent)?;
        answer.map_err(|error| Error::unavailable(error.to_string()))
    }

    /// Returns the pull secrets of the ServiceAccount `default`, which the pods of a Compose project get.
    async fn keyring(self) -> Result<Keyring, Error> {
        let Self { registry, app, .. } = self;
        let path = format!("/api/v1/namespaces/{}", app.namespace());
        let account: Value = registry
            .objects
            .get(&format!("{path}/serviceaccounts/default"))
            .await?;

        let mut keyring = Keyring::default();
        let names = items(&account["imagePullSecrets"])
            .iter()
            .map(|reference| text(&reference["name"]));
        for name in names
            .filter(|name| is_dns1123_subdomain(name))
            .take(MAX_PULL_SECRETS)
        {
            match registry
                .objects
                .get::<Secret>(&format!("{path}/secrets/{name}"))
                .await
            {
                // As in a pull, the other Secrets may do. The pods have events about this one.
                Ok(secret) => drop(keyring.add(&secret)),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(keyring)
    }
}
