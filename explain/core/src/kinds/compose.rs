//! Apps from Compose files: the mistakes that are typical of them, and findings and fixes in the words of the file.

mod addresses;
mod connections;
mod health;
mod member;
pub(super) mod networks;
mod origin;
mod peers;
mod shared;
mod variables;
mod volumes;
mod wording;

use api_typed::app::{App, AppObjects};
use api_typed::object::Object as _;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::member::Member;
pub(crate) use self::origin::Origin;
pub(crate) use self::wording::{as_edit, reword};
use super::pod;
use crate::context::{Context, ExplainResult};

/// Reason of a container that runs, and fails a probe.
const PROBE_FAILS: &str = "ProbeFails";
/// Reasons of the failures of a program, which its settings can cause.
const PROGRAM_FAILURES: [&str; 3] = ["Crashes", "ExitsWithZero", PROBE_FAILS];
/// Starts of the evidence of a failure for which no cause is known.
const HINTS: [&str; 2] = ["no setting of the pod", "may be relevant"];

/// Explains a pod. For one of a Compose service, it adds the causes that the other services of its App show.
pub(super) fn explain_pod(cx: &Context<'_>, pod: &Pod) -> ExplainResult {
    let mut findings = pod::explain(cx, pod)?;
    if pod.is_terminating() || Origin::of_pod(pod).is_none() {
        return Ok(findings);
    }

    let workload = cx.pod_template(pod).object;
    for member in Member::all(cx, pod, &workload) {
        health::amend(&member, &mut findings);

        let failure = findings.iter().position(|finding| {
            finding.verdict == Verdict::Broken
                && PROGRAM_FAILURES.contains(&finding.reason.as_str())
                && finding.field.starts_with(&member.path())
        });
        if let Some(index) = failure {
            add_causes(&member, &mut findings[index]);
        } else if member.uptime().is_some() && Verdict::of(&findings) != Verdict::Broken {
            findings.extend(connections::of_running(&member));
            findings.extend(volumes::unkept_data(&member));
        }
    }

    if Verdict::of(&findings) != Verdict::Healthy {
        findings.retain(|finding| finding.verdict != Verdict::Healthy);
    }
    Ok(findings)
}

/// Returns the settings of a Compose service that explain the errors of a container which has not failed.
pub(super) fn causes_of_errors(
    cx: &Context<'_>,
    pod: &Pod,
    container: &str,
    errors: &[String],
) -> Vec<Finding> {
    let workload = cx.pod_template(pod).object;
    let members = Member::all(cx, pod, &workload);
    let Some(member) = members
        .iter()
        .find(|member| member.container.name == container)
    else {
        return Vec::new();
    };

    let mut causes = connections::of_failing(member, errors);
    causes.extend(variables::missing(member, errors));
    causes.extend(shared::mismatch(
        member,
        &errors.iter().map(String::as_str).collect::<Vec<_>>(),
    ));
    causes
}

/// Returns the finding that a variable of a Compose service has a URL with this host and port, to which it redirects.
pub(super) fn variable_with_url(cx: &Context<'_>, pod: &Pod, address: &str) -> Option<Finding> {
    let workload = cx.pod_template(pod).object;
    let member = Member::all(cx, pod, &workload).into_iter().next()?;
    let has_address =
        |value: &str| value.starts_with("http") && value.split('/').nth(2) == Some(address);
    let (name, _) = member
        .environment()?
        .into_iter()
        .find(|(_, value)| has_address(value))?;

    let fix = member.origin.edit(
        Fix::guess(format!("set {name} to the public URL")),
        Vec::new(),
    );
    let message = format!("has a URL with {address} in {name}");
    Some(
        member
            .broken("InternalUrl", &format!("environment.{name}"), message)
            .fix(fix),
    )
}

/// Returns the line of evidence that a volume of a Compose service can hide the file for the path of a request.
pub(super) fn hiding_volume(cx: &Context<'_>, pod: &Pod, path: &str) -> Option<String> {
    let workload = cx.pod_template(pod).object;
    let members = Member::all(cx, pod, &workload);
    members
        .iter()
        .find_map(|member| volumes::hiding(member, path))
}

/// Adds the wrong addresses of the service that has failed a revision. The rollback has deleted its pods.
pub(super) fn amend_app(cx: &Context<'_>, id: &ObjectId, findings: &mut Vec<Finding>) {
    let Some(app) = cx.find::<App>(id) else {
        return;
    };
    let Some((workload, template)) = rolled_back_workload(&app) else {
        return;
    };
    let is_failure =
        |finding: &Finding| finding.object == *id && finding.verdict == Verdict::Broken;
    let Some(index) = findings.iter().position(is_failure) else {
        return;
    };

    let known = findings[index].all();
    let evidence = known.iter().flat_map(|finding| &finding.evidence);
    let lines: Vec<String> = evidence
        .filter_map(|line| line.strip_prefix("log: "))
        .map(str::to_owned)
        .collect();
    let members = Member::all(cx, &template, &workload);
    let mut causes: Vec<Finding> = members
        .iter()
        .flat_map(|member| connections::of_failing(member, &lines))
        .collect();

    // The other services belong to the earlier revision again. It may lack some, or have other
    // ports and networks.
    let ids = app.spec.objects.iter().map(api_typed::app::ObjectId::of);
    let has_all_services = ids
        .filter(|entry| entry.is_a::<Service>())
        .all(|service| matches!(cx.get::<Service>(&id.namespace, &service.name), Ok(Some(_))));
    causes.retain(|cause| {
        let is_certain = [connections::LOCALHOST, connections::PUBLISHED_PORT]
            .contains(&cause.reason.as_str())
            || (cause.reason == connections::UNKNOWN_HOST && has_all_services);
        is_certain && known.iter().all(|other| other.reason != cause.reason)
    });

    let failure = findings.remove(index).because(causes);
    findings.insert(index, failure);
}

/// Returns the workload whose pods have failed the last revision, and such a pod, if the App was rolled back.
fn rolled_back_workload(app: &App) -> Option<(ObjectId, Pod)> {
    let status = app.status.as_ref()?;
    let last = status
        .revisions
        .last()
        .filter(|last| last.number != status.target_revision)?;
    let (kind, name) = last.workload.as_deref()?.split_once('/')?;

    // Error ignored: the API server has refused an unreadable entry, and the revision says so.
    let objects = AppObjects::parse(&app.spec).ok()?;
    let mut owners = objects.pod_owners().iter();
    let owner = owners.find(|owner| owner.id.kind == kind && owner.id.name == name)?;

    let mut pod = owner.to_pod();
    pod.metadata = ObjectMeta {
        namespace: Some(app.namespace().to_owned()),
        labels: pod.metadata.labels.take(),
        ..ObjectMeta::default()
    };
    Some((explain_types::apps::workload_id(app, kind, name), pod))
}

/// Adds the settings of a service that explain the failure of its program.
fn add_causes(member: &Member<'_>, failure: &mut Finding) {
    let has_exited = failure.reason != PROBE_FAILS;
    let lines = member.log(has_exited && member.uptime().is_some());
    variables::move_to_service(member, &mut failure.causes);

    let errors = pod::errors(&lines);
    let mut causes = connections::of_failing(member, &lines);
    if !causes.is_empty() {
        // They are the same mistakes in the words of Kubernetes.
        failure
            .causes
            .retain(|cause| cause.reason != "ConnectionFails");
    } else if failure.causes.is_empty() {
        causes = connections::failed_peers(member, &lines);
        if let Some(missing) = variables::missing(member, &lines)
            && has_exited
        {
            causes.push(missing);
        }
        causes.extend(shared::mismatch(member, &errors));
        if has_exited {
            causes.extend(variables::wrong_value(member, &errors));
            causes.extend(variables::unlisted_secret(member, &errors));
        }
    }

    if causes.is_empty() {
        if has_exited && failure.causes.is_empty() {
            failure
                .evidence
                .extend(variables::dollar_hint(member, &errors));
            failure.evidence.extend(variables::empty_hint(member));
        }
        return;
    }
    if has_exited {
        failure
            .evidence
            .retain(|line| !HINTS.iter().any(|hint| line.starts_with(hint)));
        failure.fixes.clear();
    }
    *failure = std::mem::take(failure).because(causes);
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/compose.txt"));
}
