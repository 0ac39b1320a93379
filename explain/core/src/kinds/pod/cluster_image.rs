//! Images of the cluster's registry that cannot be pulled, and short names that are meant to be one.

use api_typed::object::Object as _;
use explain_types::Finding;
use explain_types::fix::Fix;
use explain_types::shell::quote;
use oci::ImageName;
use oci::name::HOST;
use registry_core::health::Health;
use registry_core::image::ImageStatus;
use registry_core::isolation;

use super::subject::PodContainer;
use crate::context::Context;
use crate::kinds::{build, image};
use crate::near_match;

/// Adds causes and fixes to the finding that a container cannot pull `text`, which starts with the cluster's host.
pub fn explain(container: &PodContainer<'_>, text: &str, finding: Finding) -> Finding {
    let cx = container.subject.cx;
    let namespace = container.subject.pod.namespace();
    let name = match text.parse::<ImageName>() {
        Ok(name) => name,
        Err(error) => {
            let rest = text.split_once('/').map_or(text, |(_, rest)| rest);
            let advice = Fix::guess(format!("name the image {HOST}/{namespace}/NAME:TAG"));
            return finding
                .evidence(error.to_string())
                .fix(own_image(container, rest).unwrap_or(advice));
        }
    };
    if isolation::check(namespace, [text]).is_err() {
        return of_other_namespace(container, &name, finding);
    }
    let image = image::get(cx, &name);
    let status = match image.as_ref() {
        Ok(image) => image.as_ref().map(|image| &image.status),
        Err(error) => return finding.because([error.finding(image::id(&name))]),
    };
    match status.and_then(|status| Some((status, status.resolve(&name.reference())?.0))) {
        Some((status, manifest)) => {
            let blobs = status
                .content(manifest)
                .into_iter()
                .filter_map(|digest| status.blobs.get(digest));
            let holders = image::lost_holders(cx, blobs);
            if !holders.is_empty() {
                // The conditions of the Image follow the nodes with a delay.
                let message = "has no copy on a ready node";
                finding.because([image::unavailable(image::id(&name), message, holders)])
            } else if matches!(Health::of(status), Health::Unavailable(_) | Health::Unknown) {
                finding.because(cx.causes(&image::id(&name)))
            } else if container.spec.image_pull_policy.as_deref() == Some("Never") {
                let fix =
                    Fix::observed("pull it from the cluster with imagePullPolicy: IfNotPresent");
                finding.fix(container.set(fix, "imagePullPolicy", "IfNotPresent"))
            } else {
                finding.evidence(
                    "the cluster has the image now; the node tries again within 5 minutes",
                )
            }
        }
        None => finding.because([missing(container, &name, status)]),
    }
}

/// Returns the fix that uses the namespace's image with the short name `text`, if there is one.
pub fn own_image(container: &PodContainer<'_>, text: &str) -> Option<Fix> {
    let subject = container.subject;
    let name = ImageName::parse_short(text, subject.pod.namespace()).ok()?;
    let image = image::may_get(subject.cx, &name).then(|| image::get(subject.cx, &name))?;
    let Ok(Some(image)) = image.as_ref() else {
        return None;
    };
    if image.status.resolve(&name.reference()).is_some() {
        return Some(use_image(container, &name, Fix::observed));
    }
    let advice = || {
        let repository = format!("{HOST}/{}", name.path());
        Fix::guess(format!(
            "use the cluster's image {repository}; {}",
            image::tags(&image.status)
        ))
    };
    Some(
        similar_tag(&name, &image.status).map_or_else(advice, |similar_name| {
            use_image(container, &similar_name, Fix::guess)
        }),
    )
}

/// Nothing of the other namespace is read: whether it has the image makes no difference.
fn of_other_namespace(
    container: &PodContainer<'_>,
    name: &ImageName,
    mut finding: Finding,
) -> Finding {
    let own = ImageName {
        namespace: container.subject.pod.namespace().to_owned(),
        ..name.clone()
    };
    finding.reason = "ImageOfOtherNamespace".to_owned();
    finding.evidence.insert(
        0,
        format!(
            "a pod cannot use the images of another namespace, here {}",
            name.namespace
        ),
    );
    finding.fixes.extend(own_image(container, &own.to_string()));
    let copy = ImageName {
        digest: None,
        ..own
    };
    let command = format!(
        "orlop image tag {} {}",
        quote(&name.to_string()),
        quote(&copy.to_string())
    );
    finding.advice(format!(
        "copy the image with `{command}`, and use that name"
    ))
}

/// Returns the finding that the repository, or else its tag or digest, does not exist.
fn missing(
    container: &PodContainer<'_>,
    name: &ImageName,
    status: Option<&ImageStatus>,
) -> Finding {
    let cx = container.subject.cx;
    let mut finding = image::missing(cx, name, status);
    let causes = build::latest(cx, name)
        .map(|build| cx.causes(&build))
        .unwrap_or_default();
    if !causes.is_empty() {
        return finding.because(causes);
    }
    let similar = status.map_or_else(
        || similar_repository(cx, name),
        |status| similar_tag(name, status),
    );
    finding
        .fixes
        .extend(similar.map(|similar| use_image(container, &similar, Fix::guess)));
    finding.fix(image::create(name))
}

/// Returns the name with a tag that has a typing error, or else with the only tag. A digest is never replaced.
fn similar_tag(name: &ImageName, status: &ImageStatus) -> Option<ImageName> {
    if name.digest.is_some() {
        return None;
    }

    let tags = || status.tags.keys().map(String::as_str);
    let tag = match near_match::closest(name.tag_or_default(), tags()) {
        Some(tag) => tag,
        None if status.tags.len() == 1 => tags().next()?,
        None => return None,
    };
    Some(ImageName {
        tag: Some(tag.to_owned()),
        ..name.clone()
    })
}

/// Returns the name in a repository with a similar name, if that has the tag or digest.
fn similar_repository(cx: &Context<'_>, name: &ImageName) -> Option<ImageName> {
    let similar = ImageName {
        repository: cx.similar_name(&image::id(name))?,
        ..name.clone()
    };
    let exists = matches!(image::get(cx, &similar).as_ref(), Ok(Some(image))
        if image.status.resolve(&name.reference()).is_some());
    exists.then_some(similar)
}

fn use_image(container: &PodContainer<'_>, name: &ImageName, new: fn(String) -> Fix) -> Fix {
    let fix = container.set(
        new(format!("use the image {name}")),
        "image",
        name.to_string(),
    );
    if container.spec.image_pull_policy.as_deref() == Some("Never") {
        container.set(fix, "imagePullPolicy", "IfNotPresent")
    } else {
        fix
    }
}
