//! Images of the cluster's registry that a pod template names. Running pods do not show that one is gone.

use std::collections::BTreeSet;

use api_typed::condition::HasConditions as _;
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PodTemplateSpec, ReplicationController};
use oci::ImageName;
use oci::name::is_in_cluster;
use registry_core::health::Health;
use registry_core::isolation;

use super::{build, image};
use crate::context::Context;

/// Maximum number of images of one template that are checked.
const MAX_IMAGES: usize = 32;

/// What a workload needs of the cluster's registry.
struct Needs {
    images: BTreeSet<String>,
    /// Whether it is scaled to 0 or suspended.
    is_idle: bool,
}

/// Adds to the findings about a workload that its next pods cannot pull an image.
///
/// That is no cause of the problems of other objects: a Service works as long as the old pods run.
pub fn amend(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    let Some(Needs { images, is_idle }) = needs(cx, id) else {
        return;
    };
    for text in images.iter().take(MAX_IMAGES) {
        let is_reported = |finding: &Finding| {
            finding.reason.starts_with("Image") && finding.message.ends_with(text.as_str())
        };
        if findings.iter().flat_map(Finding::all).any(is_reported) {
            continue;
        }
        let Some(mut finding) = check(cx, id, text) else {
            continue;
        };
        if is_idle {
            finding.verdict = Verdict::Notice;
        }
        findings.retain(|finding| finding.verdict != Verdict::Healthy);
        findings.insert(
            findings.partition_point(|existing| existing.verdict >= finding.verdict),
            finding,
        );
    }
}

fn needs(cx: &Context<'_>, id: &ObjectId) -> Option<Needs> {
    let (images, is_idle) = if let Some(workload) = cx.find::<Deployment>(id) {
        (
            images(&workload.spec.template),
            workload.spec.replicas == Some(0),
        )
    } else if let Some(workload) = cx.find::<StatefulSet>(id) {
        (
            images(&workload.spec.template),
            workload.spec.replicas == Some(0),
        )
    } else if let Some(workload) = cx.find::<DaemonSet>(id) {
        (images(&workload.spec.template), false)
    } else if let Some(workload) = cx.find::<ReplicaSet>(id) {
        (
            images(workload.spec.template.as_ref()?),
            workload.spec.replicas == Some(0),
        )
    } else if let Some(workload) = cx.find::<ReplicationController>(id) {
        let spec = workload.spec.as_ref()?;
        (images(spec.template.as_ref()?), spec.replicas == Some(0))
    } else if let Some(job) = cx.find::<Job>(id) {
        let ends = ["Complete", "SuccessCriteriaMet", "Failed", "FailureTarget"];
        if ends.iter().any(|end| job.true_condition(end).is_some()) {
            return None;
        }
        let spec = job.spec.as_ref()?;
        (images(&spec.template), spec.suspend == Some(true))
    } else {
        let workload = cx.find::<CronJob>(id)?;
        (
            images(&workload.spec.job_template.spec.as_ref()?.template),
            workload.spec.suspend == Some(true),
        )
    };
    (!images.is_empty() && cx.is_terminating(id) != Ok(true)).then_some(Needs { images, is_idle })
}

/// Returns the images that the pods of a template pull from the cluster.
fn images(template: &PodTemplateSpec) -> BTreeSet<String> {
    let Some(spec) = &template.spec else {
        return BTreeSet::new();
    };
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.image.as_ref());
    containers
        .map(|container| (&container.image, &container.image_pull_policy))
        .chain(volumes.map(|volume| (&volume.reference, &volume.pull_policy)))
        .filter(|(_, policy)| policy.as_deref() != Some("Never"))
        .filter_map(|(image, _)| {
            image
                .as_deref()
                .filter(|text| is_in_cluster(text))
                .map(str::to_owned)
        })
        .collect()
}

fn check(cx: &Context<'_>, id: &ObjectId, text: &str) -> Option<Finding> {
    let finding = |verdict, what: &str| {
        let message = format!("has the image {text} in its template, {what}");
        Finding::new(verdict, "TemplateImage", id.clone(), message)
    };
    let broken = || {
        finding(
            Verdict::Broken,
            "which cannot be pulled: new pods will not start unless their node has it",
        )
    };
    let unknown = || {
        finding(
            Verdict::Unknown,
            "and it is unknown whether new pods can pull it",
        )
    };
    let name = match text.parse::<ImageName>() {
        Ok(name) => name,
        Err(error) => return Some(broken().evidence(error.to_string())),
    };
    if let Err(error) = isolation::check(&id.namespace, [text]) {
        return Some(broken().evidence(error.to_string()));
    }
    let image = image::get(cx, &name);
    let status = match image.as_ref() {
        Ok(image) => image.as_ref().map(|image| &image.status),
        Err(error) => return Some(unknown().because([error.finding(image::id(&name))])),
    };
    let Some((status, (manifest, _))) =
        status.and_then(|status| Some((status, status.resolve(&name.reference())?)))
    else {
        let missing = image::missing(cx, &name, status);
        let builds = build::latest(cx, &name)
            .map(|build| cx.causes(&build))
            .unwrap_or_default();
        let cause = if builds.is_empty() {
            missing.fix(image::create(&name))
        } else {
            missing.because(builds)
        };
        return Some(broken().because([cause]));
    };
    let finding = match Health::of(status) {
        Health::Unavailable(_) => {
            // The condition is about the whole repository, whose lost blobs may belong to another
            // tag.
            let content = status.content(manifest);
            let blobs = || {
                content
                    .iter()
                    .filter_map(|digest| status.blobs.get(*digest))
            };
            let is_lost = content.len() == status.blobs.len()
                || blobs().any(|blob| blob.holders.is_empty())
                || !image::lost_holders(cx, blobs()).is_empty();
            if is_lost {
                broken()
            } else {
                finding(
                    Verdict::Notice,
                    "whose repository has lost blobs: new pods may not start",
                )
            }
        }
        Health::Unknown => unknown(),
        Health::Empty | Health::Replicated(_) | Health::SingleCopy(_) => return None,
    };
    Some(finding.because(cx.causes(&image::id(&name))))
}
