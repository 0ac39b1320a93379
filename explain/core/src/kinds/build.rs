//! Builds: why one has failed, or does not start.

use std::collections::BTreeMap;
use std::rc::Rc;

use api_typed::object::Object as _;
use apiserver_core::cluster_state::orlop_registry::{BUILDS, GROUP};
use explain_types::finding::OUTPUT_PREFIX;
use explain_types::{Finding, ObjectId};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use oci::{ImageName, Reference};
use registry_core::Build;
use registry_core::build::{Phase, pod};
use registry_core::build_history::RENEW_DEADLINE;
use serde::Deserialize as _;
use serde_json::Value;

use super::image;
use crate::context::{Context, ExplainResult};
use crate::view::Unreadable;

pub const KIND: &str = "Build";

/// Number of lines of the output that are shown.
const OUTPUT_LINES: usize = 8;

/// Name of the latest Build of each tag in a namespace. A cancelled one decides nothing.
struct Latest(BTreeMap<ImageName, String>);

pub fn explain(cx: &Context<'_>, id: &ObjectId, object: &Value) -> ExplainResult {
    let build = Build::deserialize(object).map_err(|_| Unreadable::Undecodable(id.to_string()))?;
    let id = id.clone();
    Ok(vec![match build.status.phase {
        Phase::Succeeded => Finding::healthy(
            "Succeeded",
            id,
            format!("has built {}", build.spec.tags.join(", ")),
        ),
        Phase::Cancelled => Finding::notice(
            "Cancelled",
            id,
            "was cancelled: its client closed the connection",
        ),
        Phase::Failed => failed(id, &build),
        Phase::Pending | Phase::Running => unfinished(cx, id, &build),
    }])
}

/// Whether a Build can be a problem of its namespace: it is unfinished, or the last attempt to make one of its tags.
pub fn is_current(cx: &Context<'_>, id: &ObjectId) -> bool {
    let object = cx.get_json(id).ok().flatten();
    // Error ignored: the Build is then explained, which reports it.
    let Some(build) = object.and_then(|object| Build::deserialize(object).ok()) else {
        return true;
    };
    let is_last = |name: ImageName| {
        latest(cx, &name).as_ref() == Some(id)
            && !was_pushed_after(cx, &name, build.metadata.creation_timestamp)
    };
    !build.status.phase.is_finished()
        || cx.is_terminating(id) == Ok(true)
        || tags(&build).any(is_last)
}

/// Returns the latest Build of a tag, if the caller may list Builds.
pub fn latest(cx: &Context<'_>, name: &ImageName) -> Option<ObjectId> {
    let namespace = &name.namespace;
    if name.digest.is_some() || !cx.may_list(GROUP, BUILDS, namespace) {
        return None;
    }
    let index: Rc<Latest> = cx.cached(namespace, || {
        // The explanation of a Build reports that it cannot be decoded.
        let objects = cx.list_json(GROUP, KIND, namespace).unwrap_or_default();
        // Error ignored: the explanation of that Build reports it.
        let builds = objects
            .iter()
            .filter_map(|object| Build::deserialize(object).ok());
        let mut builds: Vec<Build> = builds
            .filter(|build| build.status.phase != Phase::Cancelled)
            .collect();
        // Creation times have whole seconds.
        builds.sort_by_key(|build| {
            (
                build.metadata.creation_timestamp,
                build.status.completion_time.unwrap_or(Timestamp::MAX),
            )
        });
        Latest(
            builds
                .iter()
                .flat_map(|build| tags(build).map(|tag| (tag, build.metadata.name.clone())))
                .collect(),
        )
    });
    index
        .0
        .get(&with_tag(name))
        .map(|build| ObjectId::new(GROUP, KIND, namespace, build))
}

fn tags(build: &Build) -> impl Iterator<Item = ImageName> {
    let names = build
        .spec
        .tags
        .iter()
        .filter_map(|tag| tag.parse::<ImageName>().ok());
    names
        .filter(|name| name.namespace == build.metadata.namespace)
        .map(|name| with_tag(&name))
}

fn with_tag(name: &ImageName) -> ImageName {
    ImageName {
        tag: Some(name.tag_or_default().to_owned()),
        digest: None,
        ..name.clone()
    }
}

fn was_pushed_after(cx: &Context<'_>, name: &ImageName, time: Option<Timestamp>) -> bool {
    let tag = Reference::Tag(name.tag_or_default().to_owned());
    image::may_get(cx, name)
        && matches!(image::get(cx, name).as_ref(), Ok(Some(image))
            if image.status.resolve(&tag).is_some_and(|(_, manifest)| Some(manifest.push_time) > time))
}

fn failed(id: ObjectId, build: &Build) -> Finding {
    let failure = build.status.failure.clone().unwrap_or_default();
    let place = failure
        .line
        .map(|line| format!(" at line {line} of the Dockerfile"))
        .unwrap_or_default();
    let cause = if failure.message.is_empty() {
        "no reason was recorded"
    } else {
        &failure.message
    };
    let mut finding = Finding::broken("Failed", id, format!("has failed{place}: {cause}"));
    finding.evidence.extend(
        failure
            .instruction
            .map(|text| format!("instruction: {text}")),
    );
    let output = failure
        .output
        .iter()
        .skip(failure.output.len().saturating_sub(OUTPUT_LINES));
    finding
        .evidence
        .extend(output.map(|line| format!("{OUTPUT_PREFIX}{line}")));
    let action = failure.line.map_or("remove the cause".to_owned(), |line| {
        format!("correct line {line}")
    });
    finding.advice(format!(
        "{action}, and run `orlop build` again; or delete the Build to dismiss it"
    ))
}

fn unfinished(cx: &Context<'_>, id: ObjectId, build: &Build) -> Finding {
    let pod = ObjectId::named::<Pod>(&id.namespace, &pod::name(build));
    let is_own = |pod: &Pod| {
        pod.controller()
            .is_some_and(|owner| owner.uid == build.metadata.uid)
    };
    let mut causes = match cx.get::<Pod>(&pod.namespace, &pod.name) {
        Ok(Some(found)) if is_own(&found) => cx.causes(&pod),
        Ok(_) => Vec::new(),
        Err(error) => vec![error.finding(pod)],
    };
    // The pod is made for one build, so changing it fixes nothing.
    for cause in &mut causes {
        cause.visit_mut(&mut |finding| {
            if finding.object.is::<Pod>() {
                finding
                    .fixes
                    .retain(|fix| fix.writes.iter().all(|write| !write.object.is::<Pod>()));
            }
        });
    }
    let renewed = build
        .status
        .renew_time
        .or(build.metadata.creation_timestamp);
    if renewed.is_none_or(|time| cx.age(time).unsigned_abs() > RENEW_DEADLINE) {
        let message = "is not finished, but no server reports that it runs the build";
        return Finding::unknown("NotRenewed", id, message)
            .field("status.renewTime")
            .because(causes);
    }
    let (reason, message) = match (build.status.phase, &build.status.node) {
        (Phase::Running, Some(node)) => ("Running", format!("is running on node {node}")),
        (Phase::Running, None) => ("Running", "is running".to_owned()),
        _ => ("Pending", "waits for its pod".to_owned()),
    };
    Finding::waiting(reason, id, message, causes)
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/build.txt"));
}
