//! Why the pods of a Job did not start before its deadline. They are deleted then, so their template and events count.

use api_typed::object::Object as _;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::context::Context;
use crate::kinds::pod;
use crate::view::last_seen;

/// Returns the causes for which a longer deadline would not have helped.
pub(super) fn start_failures(cx: &Context<'_>, job: &Job, spec: &JobSpec) -> Vec<Finding> {
    let metadata = ObjectMeta {
        namespace: job.metadata.namespace.clone(),
        ..ObjectMeta::default()
    };
    let template = Pod {
        metadata,
        spec: spec.template.spec.clone(),
        status: None,
    };

    let missing = pod::missing_config(cx, &template);
    if missing.is_empty() {
        Vec::from_iter(never_started(cx, job))
    } else {
        missing
    }
}

fn never_started(cx: &Context<'_>, job: &Job) -> Option<Finding> {
    let mut events = cx.list_if_allowed::<Event>(job.namespace());
    events.retain(|event| {
        let object = &event.involved_object;
        let generated_from = object
            .name
            .as_deref()
            .and_then(|name| Some(name.rsplit_once('-')?.0));
        let is_about_pod =
            object.kind.as_deref() == Some("Pod") && generated_from == Some(job.name());
        let is_refusal = object.uid.as_deref() == Some(job.uid())
            && event.reason.as_deref() == Some("FailedCreate");
        (is_about_pod || is_refusal) && last_seen(event) >= job.creation_timestamp()
    });
    if events
        .iter()
        .any(|event| event.reason.as_deref() == Some("Started"))
    {
        return None;
    }

    let warnings = events
        .iter()
        .filter(|event| event.type_.as_deref() == Some("Warning"));
    let messages = warnings.filter_map(|event| Some((last_seen(event), event.message.as_deref()?)));
    // `Error: ErrImagePull` and `Error: ImagePullBackOff` follow the event that has the details.
    let is_bare = |message: &str| message.starts_with("Error: ") && message.contains("ImagePull");
    let (_, message) = messages.max_by_key(|(time, message)| (!is_bare(message), *time))?;
    Some(Finding::broken(
        "PodsNeverStarted",
        ObjectId::of(job),
        format!("could not start a pod: {message}"),
    ))
}
