//! Tries and sends the requests of an action, unless their objects have changed since the preview.

use std::collections::BTreeMap;
use std::time::Duration;

use admin_commands::why::fix::apply;
use explain_types::ObjectId;
use explain_types::fix::WriteRequest;
use kubectl::error::{Error, Result, message};
use kubectl::printers::remove_fields;
use serde_json::{Value, json};

use crate::session::Session;
use crate::stream::error_text;

/// Time for which a write waits for the deletion before it.
const DELETION_TIMEOUT: Duration = Duration::from_mins(2);
/// Maximum number of times that a write is repeated because only the status of its object has changed.
const MAX_CONFLICTS: usize = 10;
const CHANGED: &str = "the object has changed since this plan was made";

/// Desired state of each object that is patched or deleted.
pub type States = BTreeMap<ObjectId, Value>;

pub async fn desired_states(session: &Session, writes: &[WriteRequest]) -> Result<States> {
    let mut states = States::new();
    for write in writes.iter().filter(|write| write.method != "POST") {
        states.insert(
            write.object.clone(),
            desired_state(session.find(&write.object).await?.value),
        );
    }
    Ok(states)
}

/// Returns an object without the fields that change with its status.
pub fn desired_state(mut object: Value) -> Value {
    remove_fields(&mut object, "", &["status"]);
    remove_fields(
        &mut object,
        "/metadata",
        &["resourceVersion", "managedFields"],
    );
    object
}

/// Fails if the API server or a webhook would refuse a write. Returns false if it depends on an `earlier` one, and so
/// cannot be tried.
pub async fn dry_run(
    session: &Session,
    earlier: &[WriteRequest],
    write: &WriteRequest,
) -> Result<bool> {
    if earlier.iter().any(|other| other.object == write.object) {
        return Ok(false);
    }
    let mut trial = write.clone();
    trial.path += if write.path.contains('?') {
        "&dryRun=All"
    } else {
        "?dryRun=All"
    };
    // The query of a deletion is ignored if it has a body.
    if write.method == "DELETE" {
        trial.body["dryRun"] = json!(["All"]);
    }
    let Err(error) = apply(&session.client, &trial, false, Duration::ZERO).await else {
        return Ok(true);
    };
    let text = error_text(&error);
    let mut created = earlier.iter().filter(|other| other.method == "POST");
    if created.any(|other| text.contains(&format!("\"{}\" not found", other.object.name))) {
        Ok(false)
    } else {
        Err(error)
    }
}

/// Sends the writes in order, if their objects are still as `before`.
pub async fn send_all(
    session: &Session,
    writes: &[WriteRequest],
    mut before: States,
) -> Result<()> {
    if desired_states(session, writes).await? != before {
        return message(format!("nothing was changed, because {CHANGED}"));
    }
    let count = writes.len();
    for (index, write) in writes.iter().enumerate() {
        if let Err(error) = send(
            session,
            write,
            before.remove(&write.object),
            index + 1 < count,
        )
        .await
        {
            let mut text = format!(
                "the change of {} has failed: {}",
                write.object,
                error_text(&error)
            );
            for (title, others) in [
                ("Applied", &writes[..index]),
                ("Not sent", &writes[index + 1..]),
            ] {
                let names: Vec<String> = others
                    .iter()
                    .map(|other| other.object.to_string())
                    .collect();
                text.extend(
                    (!names.is_empty()).then(|| format!(". {title}: {}", names.join(", "))),
                );
            }
            return message(text);
        }
    }
    Ok(())
}

async fn send(
    session: &Session,
    write: &WriteRequest,
    before: Option<Value>,
    waits: bool,
) -> Result<()> {
    let Some(before) = before else {
        return apply(&session.client, write, waits, DELETION_TIMEOUT).await;
    };
    for _ in 0..MAX_CONFLICTS {
        let current = session.find(&write.object).await?.value;
        let conditional = at_version(
            write.clone(),
            current["metadata"]["resourceVersion"].clone(),
        );
        if desired_state(current) != before {
            break;
        }
        match apply(&session.client, &conditional, waits, DELETION_TIMEOUT).await {
            Err(Error::Server(error)) if error.is_conflict() => {}
            result => return result,
        }
    }
    message(CHANGED)
}

/// Makes a patch or a deletion fail with a conflict unless its object has this resource version.
fn at_version(mut write: WriteRequest, version: Value) -> WriteRequest {
    let parent = if write.method == "DELETE" {
        "preconditions"
    } else {
        "metadata"
    };
    match &mut write.body {
        Value::Array(patch) => {
            patch.push(json!({"op": "add", "path": "/metadata/resourceVersion", "value": version}))
        }
        body => {
            if let Some(Value::Object(fields)) = body
                .as_object_mut()
                .map(|object| object.entry(parent).or_insert(json!({})))
            {
                fields.insert("resourceVersion".to_owned(), version);
            }
        }
    }
    write
}

#[test]
fn each_kind_of_write_gets_the_resource_version() {
    let body = |method: &str, body| {
        at_version(
            WriteRequest {
                method: method.into(),
                body,
                ..Default::default()
            },
            "7".into(),
        )
        .body
    };
    assert_eq!(
        body("PATCH", json!({"spec": null})),
        json!({"spec": null, "metadata": {"resourceVersion": "7"}})
    );
    assert_eq!(body("PATCH", json!([{}]))[1]["value"], "7");
    assert_eq!(
        body("DELETE", json!({"preconditions": {"uid": "a"}}))["preconditions"],
        json!({"uid": "a", "resourceVersion": "7"})
    );
}
