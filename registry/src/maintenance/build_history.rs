//! Carries out what [`registry_core::build_history`] decides.

use http::{Method, StatusCode};
use registry_core::Build;
use registry_core::build_history::{self, Action, BuildHistory};
use serde_json::{Value, json};

use super::{FailureLog, ROUND_INTERVAL, unreadable};
use crate::clock::{Instant, sleep};
use crate::error::Error;
use crate::objects::{GROUP, Objects, now};
use crate::registry::Registry;

/// Cleans up Builds forever. It has its own loop, so that slow nodes do not delay it.
pub(super) async fn run(registry: &Registry) {
    let start = Instant::now();
    let mut history = BuildHistory::default();
    let mut log = FailureLog::default();
    loop {
        sleep(ROUND_INTERVAL).await;
        log.record(
            "clean up builds",
            round(&registry.objects, &mut history, start).await,
        );
    }
}

async fn round(objects: &Objects, history: &mut BuildHistory, start: Instant) -> Result<(), Error> {
    let (builds, unreadable) = unreadable::list::<Build>(objects, "builds").await?;
    let mut result = unreadable.check();
    for (action, build) in history.observe(&builds, start.elapsed()) {
        match execute(objects, action, build).await {
            Ok(()) => history.pods_deleted(build),
            // The Build has changed or is gone, and the next round sees that.
            Err(error) if error.status == StatusCode::CONFLICT || error.is_not_found() => {}
            Err(error) => result = Err(error),
        }
    }
    result
}

async fn execute(objects: &Objects, action: Action, build: &Build) -> Result<(), Error> {
    let path = format!(
        "{GROUP}/namespaces/{}/builds/{}",
        build.metadata.namespace, build.metadata.name
    );
    match action {
        // Its pods are deleted with their owner.
        Action::Delete => {
            objects
                .delete(&path, json!({"uid": build.metadata.uid}))
                .await
        }
        Action::DeletePods => delete_pods(objects, build).await,
        Action::Fail => {
            let patch = build_history::failure_patch(build, now());
            objects
                .submit(Method::PATCH, &format!("{path}/status"), &patch)
                .await?;
            delete_pods(objects, build).await
        }
    }
}

async fn delete_pods(objects: &Objects, build: &Build) -> Result<(), Error> {
    let path = format!("/api/v1/namespaces/{}/pods", build.metadata.namespace);
    let mut owned = Vec::new();
    let visit = |pod: Value| {
        owned.extend(build_history::owns(build, &pod).then(|| pod["metadata"].clone()))
    };
    objects.for_each(&path, visit).await?;
    for pod in owned {
        let name = pod["name"].as_str().unwrap_or_default();
        objects
            .delete(&format!("{path}/{name}"), json!({"uid": pod["uid"]}))
            .await?;
    }
    Ok(())
}
