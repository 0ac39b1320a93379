//! Action that returns a workload or an App to a `revision`, by default to the previous one.

use api::json::fields::items;
use api_typed::app::{App, owning_app};
use client::core::object::RestMapping;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use kubectl::rollout::history::{revisions, rollback};
use kubectl::rollout::revision_of;

use super::{Action, Prepared, access_if, id_of, patch, release};
use crate::session::Access;
use crate::stream::{Stream, decode};

pub const ACTION: Action = Action {
    name: "rollback",
    accesses,
    prepare: |stream| Box::pin(prepare(stream)),
};

/// Returns the permission to list the revisions of an object; `None` if its kind has none.
pub fn history_access(found: &ResourceInfo) -> Option<Access> {
    let revisions = match &found.api.resource {
        resource if resource.is::<Deployment>() => RestMapping::of::<ReplicaSet>(),
        resource if resource.is::<StatefulSet>() || resource.is::<DaemonSet>() => {
            RestMapping::of::<ControllerRevision>()
        }
        _ => return None,
    };
    Some(Access::to_all(
        "list",
        &revisions,
        &found.target.key.namespace,
        "",
    ))
}

fn accesses(found: &ResourceInfo) -> Option<Vec<Access>> {
    let is_first = revision_of(&found.value) == 1 || found.value["metadata"]["generation"] == 1;
    if id_of(found).is::<App>() {
        return access_if(!is_first, "patch", found);
    }
    // The revisions of an App's workload belong to the App.
    let applies = !is_first && owning_app(&found.value).is_none();
    Some(
        [
            access_if(applies, "patch", found)?,
            vec![history_access(found)?],
        ]
        .concat(),
    )
}

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    let change = rollback(
        &stream.session.cli(""),
        &found,
        stream.params["revision"].as_i64().unwrap_or(0),
    )
    .await?;

    // After an automatic rollback, the previous revision is the one that has failed.
    if stream.params["revision"].is_null() && found.api.resource.is::<Deployment>() {
        let all = revisions(&stream.session.cli(""), &found).await?;
        if all
            .iter()
            .any(|revision| revision.number == change.revision && revision.has_failed())
        {
            return message(format!(
                "revision {} has failed; choose one in the tab Revisions",
                change.revision
            ));
        }
    }

    let Some((kind, body)) = change.patch else {
        return message(format!(
            "{} already has the content of revision {}",
            id_of(&found),
            change.revision
        ));
    };
    let command = format!(
        "orlop rollout undo {} --to-revision {}",
        id_of(&found).arguments(),
        change.revision
    );
    let prepared = Prepared::new(command, [patch(&found, None, kind, body.clone())]);
    match items(&body)
        .iter()
        .find(|operation| operation["path"] == "/spec")
    {
        Some(operation) if id_of(&found).is::<App>() => {
            let app: App = decode(&found.value)?;
            let next = decode(&operation["value"])?;
            release::with_plan(&stream.session, &app, next, &[], prepared).await
        }
        _ => Ok(prepared),
    }
}
