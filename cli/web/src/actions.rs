//! Registration of the actions, and the steps that all of them take: preview, confirmation and writes.
//!
//! An action only prepares requests. The same requests are planned, tried as a dry run, and after the confirmation sent.

use std::sync::Arc;

use client::core::writes::PatchType;
use explain_types::fix::WriteRequest;
use explain_types::plan::{Action as Outcome, PlanSpec};
use explain_types::{ObjectId, Risk};
use futures::future::BoxFuture;
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use serde_json::{Value, json};

use crate::session::{Access, with_flags};
use crate::stream::{Stream, error_text};

mod apply;
mod backups;
mod cordon;
mod delete;
mod drain;
mod edit;
mod env;
pub mod fix;
mod release;
mod restart;
pub mod rollback;
mod scale;
mod silence;
mod writes;

/// All actions. Each also has an entry in `assets/components/actions.js`.
pub const ACTIONS: &[Action] = &[
    apply::ACTION,
    cordon::CORDON,
    cordon::UNCORDON,
    delete::ACTION,
    drain::ACTION,
    edit::ACTION,
    env::ACTION,
    fix::ACTION,
    restart::ACTION,
    rollback::ACTION,
    scale::ACTION,
    silence::SILENCE,
    silence::UNSILENCE,
];

/// Maximum number of YAML nodes in a text. It is parsed before the API server authorizes anything.
const MAX_YAML_NODES: usize = 50_000;
/// Maximum size of all its scalars in bytes.
const MAX_YAML_BYTES: usize = 4 << 20;

/// Change that the page offers.
pub struct Action {
    pub name: &'static str,
    /// Returns the permissions that it needs for an object; `None` if it is not offered for that object.
    pub accesses: fn(&ResourceInfo) -> Option<Vec<Access>>,
    /// Returns its requests, without changing anything.
    prepare: fn(&Stream) -> BoxFuture<'_, Result<Prepared>>,
}

/// What an action is going to do.
#[derive(Default)]
struct Prepared {
    /// Shell command with the same effect.
    command: String,
    writes: Vec<WriteRequest>,
    risks: Vec<Risk>,
    /// Plan of a revision of an App, in terms of its services.
    summary: Vec<String>,
    /// Evictions that follow the writes.
    drain: Option<drain::Drain>,
}

impl Prepared {
    fn new(command: String, writes: impl Into<Vec<WriteRequest>>) -> Self {
        Self {
            command,
            writes: writes.into(),
            ..Self::default()
        }
    }
}

/// Sends the preview of the action `name`, waits for the input `confirm`, and then makes the changes.
pub async fn run(stream: &mut Stream) -> Result<()> {
    match stream.text("name") {
        "backUp" => return backups::back_up(stream).await,
        "restore" => return backups::restore(stream).await,
        _ => {}
    }

    let Some(action) = ACTIONS
        .iter()
        .find(|action| action.name == stream.text("name"))
    else {
        return message("there is no such action; reload the page");
    };
    let session = Arc::clone(&stream.session);

    // The first preparation only names the objects. The requests must not be older than the states that guard them.
    let before = writes::desired_states(&session, &(action.prepare)(stream).await?.writes).await?;
    let Prepared {
        command,
        writes,
        risks,
        summary,
        drain,
    } = (action.prepare)(stream).await?;

    // Try the writes as dry runs.
    let mut objects = Vec::new();
    for (index, write) in writes.iter().enumerate() {
        let is_tried = writes::dry_run(&session, &writes[..index], write).await?;
        objects.push(json!({"object": write.object, "method": write.method, "isTried": is_tried}));
    }

    let spec = match &drain {
        Some(drain) => PlanSpec {
            drain: drain.node.clone(),
            ..PlanSpec::default()
        },
        None => PlanSpec {
            writes: writes.clone(),
            ..PlanSpec::default()
        },
    };
    // A cluster that is too busy for a plan may need the action most.
    let plan = match admin_commands::plan::ask(&session.client, &spec).await {
        // Dry runs do not add up, so only the plan finds that a later write exceeds a quota.
        Ok(report)
            if report
                .changes
                .iter()
                .skip(1)
                .any(|change| change.action == Outcome::Refused) =>
        {
            return message(format!(
                "only a part of this could be applied: {}",
                report.problems.join("; ")
            ));
        }
        Ok(report) => json!(report),
        Err(error) => json!({"verdict": "Unknown", "incomplete": error_text(&error.into())}),
    };

    // Show the preview, and wait for the user to confirm it.
    let command = with_flags(&command, &session.flags);
    let evicted = drain.as_ref().map(|drain| &drain.pods);
    let preview = json!({"command": command, "risks": risks, "plan": plan, "objects": objects, "evicted": evicted, "summary": summary});
    confirm(stream, preview).await?;

    // Closing the tab must not leave half of the writes undone.
    let sending = async move { writes::send_all(&session, &writes, before).await };
    tokio::spawn(sending)
        .await
        .map_err(admin_commands::local_error)??;

    match drain {
        Some(drain) => drain.evict(stream).await,
        None => Ok(()),
    }
}

/// Shows a preview. Fails unless the user confirms it.
async fn confirm(stream: &mut Stream, preview: Value) -> Result<()> {
    stream.output.send(&json!({"preview": preview})).await;
    if stream.input.recv().await == Some(json!("confirm")) {
        Ok(())
    } else {
        message("nothing was changed")
    }
}

/// Parses the YAML documents that a user has sent.
fn parse_yaml(text: &str) -> Result<Vec<Value>> {
    kubectl::yaml::parse_within(text, MAX_YAML_NODES, MAX_YAML_BYTES)
        .or_else(|error| message(format!("invalid YAML: {error}")))
}

fn id_of(found: &ResourceInfo) -> ObjectId {
    let resource = &found.target.resource;
    let key = &found.target.key;
    ObjectId::new(&resource.group, &resource.kind, &key.namespace, &key.name)
}

/// Returns the request that patches an object or its subresource.
fn patch(
    found: &ResourceInfo,
    subresource: Option<&str>,
    kind: PatchType,
    body: Value,
) -> WriteRequest {
    let path = format!("{}?fieldValidation=Strict", found.target.path(subresource));
    WriteRequest::new(id_of(found), "PATCH", path, kind.content_type(), body)
}

/// Returns the risk of a StatefulSet that deletes its claims `when` it is scaled or deleted. Not all users get a plan.
fn retention_risk(found: &ResourceInfo, when: &str) -> Option<Risk> {
    (found.value["spec"]["persistentVolumeClaimRetentionPolicy"][when] == "Delete")
        .then_some(Risk::DeletesData)
}

/// Returns the permission for a verb if the action `applies` to the object.
fn access_if(applies: bool, verb: &str, found: &ResourceInfo) -> Option<Vec<Access>> {
    (applies && found.api.supports(verb)).then(|| vec![Access::to(verb, &found.target, "")])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_and_json_with_too_many_nodes_are_refused() {
        let list = |length: usize| json!({"a": vec![0; length]}).to_string();
        assert!(parse_yaml(&list(100)).is_ok());
        assert!(parse_yaml(&list(MAX_YAML_NODES)).is_err());
    }
}
