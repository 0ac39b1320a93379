//! Action that patches an object with the difference between the texts `original` and `yaml`.
//!
//! The hidden values of a Secret are equal in both texts, and so are not part of the patch.

use kubectl::error::{Result, message};
use kubectl::patch::edit_patch;
use serde_json::Value;

use super::writes::desired_state;
use super::{Action, Prepared, access_if, id_of, parse_yaml, patch};
use crate::secrets::{check_values, displayed, is_secret};
use crate::stream::Stream;

pub const ACTION: Action = Action {
    name: "edit",
    accesses: |found| access_if(true, "patch", found),
    prepare: |stream| Box::pin(prepare(stream)),
};

async fn prepare(stream: &Stream) -> Result<Prepared> {
    let found = stream.object().await?;
    let original = parse(stream.text("original"))?;
    let edited = parse(stream.text("yaml"))?;
    for field in [
        "/apiVersion",
        "/kind",
        "/metadata/name",
        "/metadata/namespace",
        "/status",
    ] {
        if edited
            .pointer(field)
            .is_some_and(|value| Some(value) != original.pointer(field))
        {
            return message(format!("{} cannot be edited", field[1..].replace('/', ".")));
        }
    }
    let current = parse(&kubectl::yaml::to_string(&displayed(&found.value)))?;
    // Only the resource version shows that a hidden value has changed.
    let has_changed = is_secret(&current) && current != original;
    let original = desired_state(original);
    if has_changed || desired_state(current) != original {
        return message(
            "the object has changed since you began; copy your changes, and open the editor again",
        );
    }
    let Some((kind, body)) = edit_patch(&found.api, &original, &desired_state(edited)) else {
        return message("you have not changed anything");
    };
    if is_secret(&found.value) {
        check_values(&body)?;
    }
    Ok(Prepared::new(
        format!("orlop edit {}", id_of(&found).arguments()),
        [patch(&found, None, kind, body)],
    ))
}

fn parse(text: &str) -> Result<Value> {
    match <[Value; 1]>::try_from(parse_yaml(text)?) {
        Ok([object]) if object.is_object() => Ok(object),
        _ => message("the text must contain exactly one object"),
    }
}
