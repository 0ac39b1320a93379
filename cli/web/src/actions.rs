//! Registration of the actions, and the steps that all of them take: preview, confirmation and writes.
//!
//! An action only prepares requests. The same requests are planned, tried as a dry run, and after the confirmation sent.

use std::sync::Arc;
use std::time::Duration;

use client::core::writes::PatchType;
use explain_core::fix::WriteRequest;
use explain_core::plan::PlanSpec;
use explain_core::{ObjectId, Risk};
use futures::future::BoxFuture;
use kubectl::error::{Result, message};
use kubectl::resource_builder::ResourceInfo;
use serde_json::{Value, json};

use crate::session::{Access, Session};
use crate::stream::{Stream, error_text};

mod apply;
mod cordon;
mod delete;
mod drain;
mod edit;
pub mod fix;
mod restart;
pub mod rollback;
mod scale;

/// All actions. Each also has an entry in `assets/components/actions.js`.
pub const ACTIONS: &[Action] = &[
    apply::ACTION,
    cordon::CORDON,
    cordon::UNCORDON,
    delete::ACTION,
    drain::ACTION,
    edit::ACTION,
    fix::ACTION,
    restart::ACTION,
    rollback::ACTION,
    scale::ACTION,
];

/// Time for which a write waits for the deletion before it.
const DELETION_TIMEOUT: Duration = Duration::from_mins(2);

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
    /// Evictions that follow the writes.
    drain: Option<drain::Drain>,
}

impl Prepared {
    fn new(command: String, writes: impl Into<Vec<WriteRequest>>) -> Self {
        Self { command, writes: writes.into(), ..Self::default() }
    }
}

/// Sends the preview of the action `name`, waits for the input `confirm`, and then makes the changes.
pub async fn run(stream: &mut Stream) -> Result<()> {
    let Some(action) = ACTIONS.iter().find(|action| action.name == stream.text("name")) else {
        return message("there is no such action; reload the page");
    };
    let session = Arc::clone(&stream.session);
    let Prepared { command, writes, risks, drain } = (action.prepare)(stream).await?;
    let before = desired_states(&session, &writes).await?;
    dry_run(&session, &writes).await?;
    let spec = match &drain {
        Some(drain) => PlanSpec { drain: drain.node.clone(), ..PlanSpec::default() },
        None => PlanSpec { writes: writes.clone(), ..PlanSpec::default() },
    };
    // A cluster that is too busy for a plan may need the action most.
    let plan = match admin::plan::ask(&session.client, &spec).await {
        Ok(report) => json!(report),
        Err(error) => json!({"verdict": "Unknown", "incomplete": error_text(&error.into())}),
    };
    let objects: Vec<&ObjectId> = writes.iter().map(|write| &write.object).collect();
    let preview = json!({"command": command, "risks": risks, "plan": plan, "objects": objects});
    stream.output.send(&json!({"preview": preview})).await;
    if stream.input.recv().await != Some(json!("confirm")) {
        return message("nothing was changed");
    }
    if desired_states(&session, &writes).await? != before {
        return message("nothing was changed, because the object has changed since this plan was made");
    }
    // Closing the tab must not leave half of the writes undone.
    tokio::spawn(write_all(session, writes)).await.map_err(admin::local_error)??;
    match drain {
        Some(drain) => drain.evict(stream).await,
        None => Ok(()),
    }
}

/// Returns the desired state of each object that is changed or deleted.
async fn desired_states(session: &Session, writes: &[WriteRequest]) -> Result<Vec<Value>> {
    let mut states = Vec::new();
    for write in writes.iter().filter(|write| write.method != "POST") {
        states.push(desired_state(session.find(&write.object).await?.value));
    }
    Ok(states)
}

/// Returns an object without the fields that change with its status.
fn desired_state(mut object: Value) -> Value {
    for (parent, field) in [("", "status"), ("/metadata", "resourceVersion"), ("/metadata", "managedFields")]
    {
        if let Some(Value::Object(fields)) = object.pointer_mut(parent) {
            fields.remove(field);
        }
    }
    object
}

/// Fails if the API server or a webhook would refuse a write. Writes that depend on an earlier one cannot be tried.
async fn dry_run(session: &Session, writes: &[WriteRequest]) -> Result<()> {
    for (index, write) in writes.iter().enumerate() {
        let earlier = &writes[..index];
        if earlier.iter().any(|other| other.object == write.object) {
            continue;
        }
        let mut trial = write.clone();
        trial.path += if write.path.contains('?') { "&dryRun=All" } else { "?dryRun=All" };
        // The query of a deletion is ignored if it has a body.
        if write.method == "DELETE" {
            trial.body["dryRun"] = json!(["All"]);
        }
        if let Err(error) = admin::why::fix::apply(&session.client, &trial, false, Duration::ZERO).await {
            let text = error_text(&error);
            let is_missing = |other: &WriteRequest| {
                other.method == "POST" && text.contains(&format!("\"{}\" not found", other.object.name))
            };
            if !earlier.iter().any(is_missing) {
                return Err(error);
            }
        }
    }
    Ok(())
}

async fn write_all(session: Arc<Session>, writes: Vec<WriteRequest>) -> Result<()> {
    let count = writes.len();
    for (index, write) in writes.iter().enumerate() {
        if let Err(error) =
            admin::why::fix::apply(&session.client, write, index + 1 < count, DELETION_TIMEOUT).await
        {
            let (object, why) = (&write.object, error_text(&error));
            return message(format!(
                "{index} of {count} changes are confirmed; that of {object} is not: {why}"
            ));
        }
    }
    Ok(())
}

fn id_of(found: &ResourceInfo) -> ObjectId {
    let (resource, key) = (&found.target.resource, &found.target.key);
    ObjectId::new(&resource.group, &resource.kind, &key.namespace, &key.name)
}

/// Returns the request that patches an object or its subresource.
fn patch(found: &ResourceInfo, subresource: Option<&str>, kind: PatchType, body: Value) -> WriteRequest {
    WriteRequest {
        object: id_of(found),
        method: "PATCH".to_owned(),
        path: format!("{}?fieldValidation=Strict", found.target.path(subresource)),
        content_type: kind.content_type().to_owned(),
        body,
        changes: Vec::new(),
    }
}

/// Returns the permission for a verb if the action `applies` to the object.
fn access_if(applies: bool, verb: &str, found: &ResourceInfo) -> Option<Vec<Access>> {
    (applies && found.api.supports(verb)).then(|| vec![Access::to(verb, &found.target, "")])
}
