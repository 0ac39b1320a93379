//! Images that cannot be pulled.

use std::collections::BTreeSet;

use api_typed::object::Object as _;
use api_typed::pod::node_name;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{Node, Secret};

use super::cluster_image;
use super::subject::{PodContainer, Subject, mentions};
use crate::near_match;

/// Like [`PULL_ERRORS`], for errors that do not depend on the registry.
const NODE_ERRORS: [(&[&str], &str); 2] = [
    (
        &["no match for platform"],
        "use an image for the architecture of the node",
    ),
    (&["no space left"], "free disk space on the node"),
];

/// Parts of the errors of a pull, with advice. The first match counts.
const PULL_ERRORS: [(&[&str], &str); 5] = [
    (
        &["toomanyrequests", "too many requests"],
        "log in with imagePullSecrets or use a mirror: the registry limits pulls",
    ),
    (
        &["unauthorized", "denied", "forbidden"],
        "check the name; for a private image, set imagePullSecrets",
    ),
    (
        &["not found", "manifest unknown"],
        "use a name and a tag that the registry has",
    ),
    (
        &["certificate"],
        "make the nodes trust the certificate of the registry",
    ),
    (
        &["lookup", "dns", "connect", "timed out", "unreachable"],
        "check the registry's name, and that the node can reach it",
    ),
];

pub fn explain(container: &PodContainer<'_>, reason: &str, message: &str) -> Finding {
    let subject = container.subject;
    let image = container.spec.image.as_deref().unwrap_or_default();
    let field = container.field("image");
    let problem = match reason {
        "InvalidImageName" => format!("has the invalid image name {image}"),
        "ErrImageNeverPull" => {
            format!("has imagePullPolicy: Never, but its node lacks the image {image}")
        }
        _ => format!("cannot pull the image {image}"),
    };
    let error = message.rsplit("ErrImagePull: ").next().unwrap_or(message);
    let mut finding = container
        .broken("ImageNotPulled", &problem)
        .field(field.as_str())
        .evidence(error);
    if oci::name::is_in_cluster(image) {
        finding = cluster_image::explain(container, image, finding);
        let advice = NODE_ERRORS
            .into_iter()
            .find(|(parts, _)| mentions(error, parts));
        return finding.optional_fix(advice.map(|(_, advice)| Fix::guess(advice)));
    }
    if let Some(fix) = cluster_image::own_image(container, image) {
        let line = "a short name means Docker Hub, but the namespace has an image with this name";
        return finding.evidence(line).fix(fix);
    }
    let present = images_of_node(subject);
    let wanted = familiar(image);
    let always = container.spec.image_pull_policy.as_deref() == Some("Always");
    if present.contains(&wanted) && always {
        let fix = Fix::observed("use the node's copy with imagePullPolicy: IfNotPresent");
        finding = finding.evidence("the node has this image, but imagePullPolicy is Always");
        finding = finding.fix(container.set(fix, "imagePullPolicy", "IfNotPresent"));
    } else if let Some(similar) = similar_image(&wanted, &present) {
        let mut fix = subject.set(
            Fix::guess(format!("use the image {similar}")),
            &field,
            similar,
        );
        if always && !fix.writes.is_empty() && subject.pod.controller().is_some() {
            fix = container.set(fix, "imagePullPolicy", "IfNotPresent");
        }
        finding = finding
            .evidence(format!("the node has a similar image: {similar}"))
            .fix(fix);
    }
    let advice = NODE_ERRORS
        .into_iter()
        .chain(PULL_ERRORS)
        .find(|(parts, _)| mentions(error, parts));
    finding
        .fixes
        .extend(advice.map(|(_, advice)| Fix::guess(advice)));
    if mentions(error, &["unauthorized", "denied", "forbidden"]) {
        finding = finding.because(unusable_secrets(subject));
    }
    finding
}

fn images_of_node(subject: &Subject<'_>) -> BTreeSet<String> {
    let node = node_name(subject.pod).and_then(|name| subject.cx.get::<Node>("", name).ok()?);
    let images = node
        .iter()
        .filter_map(|node| node.status.as_ref()?.images.as_ref())
        .flatten();
    images
        .flat_map(|image| image.names.iter().flatten())
        .map(|name| familiar(name))
        .collect()
}

/// Returns a name with a typing error, or else the only tag of the same repository.
fn similar_image<'p>(wanted: &str, present: &'p BTreeSet<String>) -> Option<&'p str> {
    // Another image never replaces one that is pinned by its digest.
    if wanted.contains('@') || present.contains(wanted) {
        return None;
    }
    let tagged = || {
        present
            .iter()
            .map(String::as_str)
            .filter(|name| !name.contains('@'))
    };
    let repository = |name: &str| {
        name.rsplit_once(':')
            .map(|(repository, _)| repository.to_owned())
    };
    let mut tags = tagged().filter(|name| repository(name) == repository(wanted));
    let only_tag = match (tags.next(), tags.next()) {
        (Some(tag), None) => Some(tag),
        _ => None,
    };
    near_match::closest(wanted, tagged()).or(only_tag)
}

/// Returns a name as people write it, but with its tag: nodes report it with the default registry.
fn familiar(name: &str) -> String {
    let name = oci::qualified_name::familiar(name);
    let has_tag = name
        .rsplit('/')
        .next()
        .is_some_and(|last| last.contains(':'));
    if has_tag {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}

fn unusable_secrets(subject: &Subject<'_>) -> Vec<Finding> {
    let namespace = subject.pod.namespace();
    let references = subject.spec.image_pull_secrets.iter().flatten();
    let problems = references.filter_map(|reference| {
        let id = ObjectId::named::<Secret>(namespace, &reference.name);
        let Some(secret) = subject.cx.get::<Secret>(namespace, &reference.name).ok()? else {
            return Some(
                subject
                    .cx
                    .not_found(&id)
                    .evidence("the pod names it in imagePullSecrets"),
            );
        };
        let kind = secret.type_.as_deref().unwrap_or_default();
        (!kind.starts_with("kubernetes.io/docker")).then(|| {
            let message =
                format!("has the type {kind}, but a pull needs kubernetes.io/dockerconfigjson");
            Finding::broken("NoPullSecret", id, message).field("type")
        })
    });
    problems.collect()
}
