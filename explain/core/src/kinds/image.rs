//! Images of the cluster's registry: whether their blobs have enough copies.

use std::collections::BTreeSet;
use std::rc::Rc;

use api_typed::condition::HasConditions as _;
use apiserver_core::cluster_state::orlop_registry::{GROUP, IMAGES};
use explain_types::fix::Fix;
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;
use oci::{ImageName, Reference};
use registry_core::Image;
use registry_core::health::Health;
use registry_core::image::{BlobEntry, ImageStatus, REPLICATED};
use serde::Deserialize as _;
use serde_json::Value;

use super::scheduling::enumerate;
use crate::context::{Context, ExplainResult};
use crate::view::Unreadable;

pub const KIND: &str = "Image";
/// Time in which the second copy of an image is expected to be made.
const COPY_TIME: SignedDuration = SignedDuration::from_mins(10);

pub fn explain(cx: &Context<'_>, id: &ObjectId, object: &Value) -> ExplainResult {
    let status = decode(cx, id, object)?.status;
    // After a restore, the conditions come from the backup.
    let lost = lost_holders(cx, status.blobs.values());
    let finding = match Health::of(&status) {
        Health::Replicated(_) | Health::SingleCopy(_) if !lost.is_empty() => {
            unavailable(id.clone(), "has blobs that no ready node has", lost)
        }
        Health::Empty => Finding::healthy("Empty", id.clone(), "has no content"),
        Health::Replicated(message) => {
            Finding::healthy("Available", id.clone(), format!("is available: {message}"))
                .evidence(tags(&status))
        }
        Health::SingleCopy(message) => single_copy(cx, id, &status).evidence(message),
        Health::Unavailable(message) => {
            unavailable(id.clone(), "has blobs that no reachable node has", lost).evidence(message)
        }
        Health::Unknown => Finding::unknown(
            "NoConditions",
            id.clone(),
            "has no condition that says whether its blobs exist",
        ),
    };
    Ok(vec![finding])
}

/// Returns the finding about an image with one copy. That needs a person if the second copy is not made in time.
fn single_copy(cx: &Context<'_>, id: &ObjectId, status: &ImageStatus) -> Finding {
    let condition = status
        .conditions
        .iter()
        .find(|condition| condition["type"] == REPLICATED);
    let since = condition
        .and_then(api::component::condition::transition_time)
        .and_then(|time| time.parse().ok());
    let is_overdue = since.is_some_and(|time| cx.age(time) > COPY_TIME);
    let verdict = if is_overdue {
        Verdict::Broken
    } else {
        Verdict::Notice
    };

    // A node that is down is one root cause for all images.
    let lacks_nodes = condition.is_some_and(|condition| condition["reason"] == "NodesNotReady");
    let may_list = cx.may_list("", "nodes", "");
    let nodes = if lacks_nodes && may_list {
        cx.ids("", "Node", "")
    } else {
        Vec::new()
    };
    let causes = nodes.iter().flat_map(|(node, _)| cx.causes(node));

    Finding::new(
        verdict,
        "SingleCopy",
        id.clone(),
        "has only one copy, and is lost with its node",
    )
    .because(causes)
    .advice("make a second node ready, with free disk space; the copy is then made for you")
}

/// Returns the identity of the Image of a repository.
pub fn id(name: &ImageName) -> ObjectId {
    ObjectId::new(GROUP, KIND, &name.namespace, &name.object_name())
}

/// Returns the Image of a repository. It is decoded once for all pods.
pub fn get(cx: &Context<'_>, name: &ImageName) -> Rc<Result<Option<Image>, Unreadable>> {
    let id = id(name);
    cx.cached(&name.path(), || {
        cx.get_json(&id)?
            .map(|object| decode(cx, &id, &object))
            .transpose()
    })
}

/// Whether the caller may read an Image. Optional checks use it to name no missing permission.
pub fn may_get(cx: &Context<'_>, name: &ImageName) -> bool {
    cx.may_get(GROUP, IMAGES, &name.namespace, &name.object_name())
}

/// Returns the evidence that names the tags, the newest first.
pub fn tags(status: &ImageStatus) -> String {
    let mut tags: Vec<_> = status.tags.iter().collect();
    tags.sort_by_key(|(_, digest)| {
        std::cmp::Reverse(
            status
                .manifests
                .get(digest)
                .map(|manifest| manifest.push_time),
        )
    });
    let names: Vec<&str> = tags.into_iter().map(|(tag, _)| tag.as_str()).collect();
    if names.is_empty() {
        "it has no tags".to_owned()
    } else {
        format!("its tags: {}", enumerate(names))
    }
}

/// Returns what is wrong with the nodes of the blobs that have no ready node, if the caller may list nodes.
pub fn lost_holders<'a>(
    cx: &Context<'_>,
    blobs: impl Iterator<Item = &'a BlobEntry>,
) -> Vec<Finding> {
    if !cx.may_list("", "nodes", "") {
        return Vec::new();
    }
    let is_ready = |name: &String| {
        cx.get::<Node>("", name)
            .ok()
            .flatten()
            .is_some_and(|node| node.true_condition("Ready").is_some())
    };
    let holders: BTreeSet<_> = blobs.map(|blob| &blob.holders).collect();
    let lost: BTreeSet<_> = holders
        .into_iter()
        .filter(|nodes| !nodes.iter().any(is_ready))
        .flatten()
        .collect();
    lost.into_iter()
        .flat_map(|name| cx.node_causes(name))
        .collect()
}

/// Returns the finding about lost blobs. `holders` is the result of [`lost_holders`].
pub fn unavailable(id: ObjectId, message: &str, holders: Vec<Finding>) -> Finding {
    // That a node was removed is nothing to repair, so the image is the root cause.
    let (removed, holders): (Vec<Finding>, Vec<Finding>) = holders
        .into_iter()
        .partition(|holder| holder.reason == "NotFound");
    let evidence = Vec::from_iter(
        removed
            .iter()
            .map(|holder| format!("it was on {}, which does not exist", holder.object)),
    );

    let node = if holders.is_empty() {
        ""
    } else {
        "bring back a node that has a copy, "
    };
    let advice = format!(
        "{node}build or push the image again, or restore it with `orlop backup restore-volumes`"
    );
    Finding {
        evidence,
        ..Finding::broken("Unavailable", id, message)
    }
    .because(holders)
    .advice(advice)
}

/// Returns the finding that the repository, or else its tag or digest, does not exist.
pub fn missing(cx: &Context<'_>, name: &ImageName, status: Option<&ImageStatus>) -> Finding {
    let Some(status) = status else {
        return cx.not_found(&id(name));
    };
    let (reason, message) = match name.reference() {
        Reference::Tag(tag) => ("NoSuchTag", format!("has no tag {tag}")),
        Reference::Digest(digest) => ("NoSuchManifest", format!("has no manifest {digest}")),
    };
    Finding::broken(reason, id(name), message).evidence(tags(status))
}

/// Returns the advice for an image that does not exist.
pub fn create(name: &ImageName) -> Fix {
    if name.digest.is_some() {
        return Fix::guess("push the image with this digest again");
    }
    let namespace = &name.namespace;
    let text = name.to_string();
    Fix::guess(format!(
        "build it with `orlop build -n {namespace} -t {} .`, or push it",
        quote(&text)
    ))
}

/// Returns the image that a question means with a name that no Image can have, such as `a/b_c` or `web:v1`.
pub fn name_in_question(id: &ObjectId) -> Option<ImageName> {
    let is_image_name =
        id.group == GROUP && id.kind == KIND && id.name.contains(['/', '_', ':', '@']);
    is_image_name.then(|| ImageName::parse_short(&id.name, &id.namespace).ok())?
}

/// Returns the finding that a repository lacks the tag or digest of a name that has one.
pub fn missing_reference(cx: &Context<'_>, name: &ImageName) -> Option<Finding> {
    let image = (name.tag.is_some() || name.digest.is_some()).then(|| get(cx, name))?;
    let Ok(Some(Image { status, .. })) = image.as_ref() else {
        return None;
    };
    status
        .resolve(&name.reference())
        .is_none()
        .then(|| missing(cx, name, Some(status)).fix(create(name)))
}

fn decode(cx: &Context<'_>, id: &ObjectId, object: &Value) -> Result<Image, Unreadable> {
    Image::deserialize(object).map_err(|_| cx.fail(Unreadable::Undecodable(id.to_string())))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/image.txt"));
}
