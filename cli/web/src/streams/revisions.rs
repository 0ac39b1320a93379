//! Stream of the revisions of a workload, the latest first, each with its difference from the previous one.

use admin_commands::status::fields;
use api::component::revision::POD_TEMPLATE_HASH;
use api::json::fields::items;
use jiff::Timestamp;
use kubectl::error::Result;
use kubectl::rollout::history::{Revision, revisions};
use serde_json::{Value, json};

use crate::model::pods::images;
use crate::stream::{Refresh, Stream};

mod diff;

pub async fn read(stream: &Stream) -> Result<(Value, Refresh)> {
    let found = stream.object().await?;
    let all = revisions(&stream.session.cli(""), &found).await?;
    let describe = |(index, revision): (usize, &Revision)| {
        json!({
            "number": revision.number,
            "created": fields::created(&revision.object),
            "started": started(&found.value, &all, index),
            "cause": revision.change_cause(),
            "hasFailed": revision.has_failed(),
            "images": images(&revision.template()),
            "difference": index.checked_sub(1).map(|before| difference(&all[before], revision)),
        })
    };
    Ok((
        all.iter().enumerate().rev().map(describe).collect(),
        Refresh::with_object(&found),
    ))
}

/// Returns when the rollout of a revision began, if that is known. A rollback reuses an old object with a new number.
fn started(workload: &Value, all: &[Revision], index: usize) -> Option<Timestamp> {
    let created = |revision: &Revision| fields::created(&revision.object);
    let is_reused = all[..index]
        .iter()
        .any(|earlier| created(earlier) > created(&all[index]));
    if !is_reused {
        return created(&all[index]);
    }
    let is_latest = index + 1 == all.len();
    if !is_latest {
        return None;
    }

    let writers = items(&workload["metadata"]["managedFields"]).iter();
    let of_template =
        writers.filter(|writer| writer["fieldsV1"]["f:spec"]["f:template"].is_object());
    of_template
        .filter_map(|writer| fields::time_at(writer, "/time"))
        .max()
}

/// Returns the unified diff of two pod templates.
fn difference(before: &Revision, after: &Revision) -> String {
    let [before, after] = [before, after].map(|revision| {
        let mut template = revision.template();
        kubectl::printers::remove_fields(&mut template, "/metadata/labels", &[POD_TEMPLATE_HASH]);
        kubectl::yaml::to_string(&template)
    });
    diff::unified(&before, &after)
}
