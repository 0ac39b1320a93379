//! Objects that a controller cannot create: which admission plugin refuses them, and what to change.

mod dry_run;
mod quota;

use api_typed::object::{Object, TypedObject};
use controller_core::workload_rules::pod_from_template;
use explain_types::fix::{Fix, Write};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, ServiceAccount};
use serde_json::{Value, json};

pub use self::quota::QUOTA_EXCEEDED;
use super::webhook_configuration;
use crate::context::Context;
use crate::view::PodTemplate;

/// Maximum number of characters of an owner's name in the name of its pod.
const MAX_NAME_PREFIX: usize = 57;
/// Parts of the messages of failures that a dry run of the pod does not show.
const NOT_IN_DRY_RUN: [&str; 3] = ["webhook", "persistentvolumeclaims", "is invalid"];

/// Pods that a controller has yet to create.
pub struct MissingPods<'a> {
    /// ServiceAccount of the controller in `kube-system`.
    pub controller: &'static str,
    pub template: &'a PodTemplateSpec,
    pub count: usize,
    /// Name of the first, unless it is random.
    pub name: Option<String>,
    /// Failure that the status of the owner reports.
    pub failure: Option<&'a str>,
}

/// Refused creation.
struct Refusal<'a> {
    namespace: &'a str,
    /// Message of the API server.
    message: &'a str,
    /// Number of objects that are missing.
    count: usize,
    /// The pod, and where its spec is written.
    pod: Option<(Pod, PodTemplate)>,
}

// === impl MissingPods ===

impl<'a> MissingPods<'a> {
    pub fn new(controller: &'static str, template: &'a PodTemplateSpec, count: usize) -> Self {
        Self {
            controller,
            template,
            count,
            name: None,
            failure: None,
        }
    }
}

/// Returns why missing pods cannot be created; `None` if nothing refuses them.
pub fn of_pods<O: TypedObject>(
    cx: &Context<'_>,
    owner: &O,
    missing: &MissingPods<'_>,
) -> Option<Finding> {
    if missing.count == 0 || Object::is_terminating(owner) {
        return None;
    }
    let name = missing.name.clone().unwrap_or_else(|| {
        Object::name(owner)
            .chars()
            .take(MAX_NAME_PREFIX)
            .chain("-00000".chars())
            .collect()
    });
    of_document(
        cx,
        ObjectId::of(owner),
        owner,
        missing,
        pod_from_template(owner, missing.template, &name),
    )
}

/// Returns why an object other than a pod cannot be created, from the message of the API server.
pub fn of_message(
    cx: &Context<'_>,
    owner: &ObjectId,
    what: &str,
    message: &str,
) -> Option<Finding> {
    Refusal {
        namespace: &owner.namespace,
        message,
        count: 1,
        pod: None,
    }
    .finding(cx, owner.clone(), what)
}

/// Returns the message of the last creation by a controller, if that has failed.
pub fn last_failure(cx: &Context<'_>, owner: &dyn Object) -> Option<String> {
    let events = cx.events(owner).ok()?;
    let mut events = events.iter().rev();
    let last = events.find(|event| {
        matches!(
            event.reason.as_deref(),
            Some("FailedCreate" | "SuccessfulCreate")
        )
    })?;
    if last.reason.as_deref() != Some("FailedCreate") {
        return None;
    }
    last.message.clone()
}

fn of_document(
    cx: &Context<'_>,
    id: ObjectId,
    owner: &dyn Object,
    missing: &MissingPods<'_>,
    mut document: Value,
) -> Option<Finding> {
    let fields = document.as_object_mut()?;
    fields.insert("apiVersion".into(), "v1".into());
    fields.insert("kind".into(), "Pod".into());
    let json = document.to_string();
    let reported = || {
        missing
            .failure
            .map(str::to_owned)
            .or_else(|| last_failure(cx, owner))
    };
    let message = match dry_run::create_pod(cx, missing.controller, owner.namespace(), &json) {
        Ok(Some(message)) => message,
        Ok(None) => {
            reported().filter(|message| NOT_IN_DRY_RUN.iter().any(|part| message.contains(part)))?
        }
        Err(_) => reported()?,
    };
    // Error ignored: the pod is made from a template that was decoded.
    let pod: Pod = api_typed::json::decode(json.as_bytes()).ok()?;
    let template = cx.pod_template(&pod);
    let refusal = Refusal {
        namespace: owner.namespace(),
        message: &message,
        count: missing.count,
        pod: Some((pod, template)),
    };
    refusal.finding(cx, id, "pods")
}

// === impl Refusal ===

impl Refusal<'_> {
    /// Returns `None` if the cause that the message names is gone.
    fn finding(&self, cx: &Context<'_>, owner: ObjectId, what: &str) -> Option<Finding> {
        let finding = Finding::broken("CreationRefused", owner, format!("cannot create {what}"));
        let causes = if let Some(name) = self.between("webhook \"", "\"") {
            vec![webhook_configuration::refusal(cx, name, self.message)?]
        } else if let Some(policy) = self.policy() {
            vec![policy]
        } else if let Some(name) = self.between("exceeded quota: ", ",") {
            vec![quota::exceeded(cx, self, name)?]
        } else {
            self.plugin(cx).into_iter().collect()
        };
        if causes.is_empty() {
            return Some(finding.evidence(self.message));
        }
        Some(
            Finding {
                verdict: Verdict::of(&causes),
                ..finding
            }
            .because(causes),
        )
    }

    fn policy(&self) -> Option<Finding> {
        let (kind, name) = match self.between("ValidatingAdmissionPolicy '", "'") {
            Some(name) => ("ValidatingAdmissionPolicy", name),
            None => ("MutatingAdmissionPolicy", self.between("policy '", "'")?),
        };
        let id = ObjectId::new(webhook_configuration::GROUP, kind, "", name);
        let why = self.after("denied request: ").unwrap_or(self.message);
        let binding = self
            .between("with binding '", "'")
            .map(|name| format!("its binding is {name}"));
        let finding = Finding::broken("PolicyDenies", id, format!("denies them: {why}"))
            .with_evidence(binding);
        Some(finding.advice("change the template so that it satisfies the policy"))
    }

    fn plugin(&self, cx: &Context<'_>) -> Option<Finding> {
        let namespace = ObjectId::new("", "Namespace", "", self.namespace);
        if let Some(name) = self.between("failed quota: ", ":") {
            Some(quota::unspecified(cx, self, name))
        } else if let Some(name) = self.between("status unknown for quota: ", ",") {
            let id = ObjectId::new("", "ResourceQuota", self.namespace, name);
            Some(Finding::starting(
                "UsageUnknown",
                id,
                "has not been counted yet",
            ))
        } else if let Some(name) = self.between("serviceaccount \"", "\" not found") {
            Some(self.service_account(cx, name))
        } else if let Some(violation) = self.after("violates PodSecurity ") {
            let message = format!("enforces the Pod Security level {violation}");
            let finding = Finding::broken("PodSecurity", namespace, message);
            let summary =
                "change these fields of the template, or use a namespace whose level allows them";
            Some(
                finding
                    .field("metadata.labels[pod-security.kubernetes.io/enforce]")
                    .advice(summary),
            )
        } else if let Some(name) = self.between("no PriorityClass with name ", " ") {
            let id = ObjectId::new("scheduling.k8s.io", "PriorityClass", "", name);
            Some(self.missing_class(cx, &id, "spec.priorityClassName"))
        } else if let Some(name) = self.between("RuntimeClass \"", "\" not found") {
            let id = ObjectId::new("node.k8s.io", "RuntimeClass", "", name);
            Some(self.missing_class(cx, &id, "spec.runtimeClassName"))
        } else if self.message.contains("because it is being terminated") {
            Some(Finding::broken(
                "Terminating",
                namespace,
                "is being deleted, and accepts no new objects",
            ))
        } else {
            self.limit_range(cx)
        }
    }

    fn service_account(&self, cx: &Context<'_>, name: &str) -> Finding {
        let id = ObjectId::named::<ServiceAccount>(self.namespace, name);
        if name == "default" {
            return Finding::starting(
                "NotCreatedYet",
                id,
                "does not exist yet; a controller creates it",
            );
        }
        let create = Fix::simulated("create it, without permissions")
            .write(Write::create(id.clone(), json!({})));
        cx.not_found(&id).fix(
            self.use_similar(cx, &id, "spec.serviceAccountName")
                .unwrap_or(create),
        )
    }

    fn missing_class(&self, cx: &Context<'_>, id: &ObjectId, field: &str) -> Finding {
        let advice = Fix::guess(format!("create it, or remove {field} from the template"));
        cx.not_found(id)
            .fix(self.use_similar(cx, id, field).unwrap_or(advice))
    }

    /// Returns the fix that makes a field of the template name an object like the missing one.
    fn use_similar(&self, cx: &Context<'_>, missing: &ObjectId, field: &str) -> Option<Fix> {
        let similar = cx.similar_name(missing)?;
        let (_, template) = self.pod.as_ref()?;
        let fix = Fix::simulated(format!("use the {} {similar}", missing.kind));
        Some(fix.set(template.object.clone(), template.field(field), similar))
    }

    fn limit_range(&self, cx: &Context<'_>) -> Option<Finding> {
        let is_bound =
            self.message.contains(" usage per ") || self.message.contains("limit to request ratio");
        // The template itself was validated, so a limit below its request is a default.
        let is_default = self.message.contains("must be less than or equal to")
            && self.message.contains(" limit");
        if !is_bound && !is_default {
            return None;
        }
        let names = cx.names("", "LimitRange", self.namespace).ok()?;
        let (name, others) = names.split_first()?;
        let id = ObjectId::new("", "LimitRange", self.namespace, name);
        let why = self
            .after("is forbidden: ")
            .or(self.after("is invalid: "))
            .unwrap_or(self.message);
        let what = if is_bound {
            "does not allow their resources"
        } else {
            "has a default limit below their request"
        };
        let mut finding =
            Finding::broken("LimitRange", id, format!("{what}: {why}")).field("spec.limits");
        if !others.is_empty() {
            finding = finding.evidence(format!(
                "it may also be one of these: {}",
                others.join(", ")
            ));
        }
        Some(finding.advice("set requests and limits in the template that are within the range"))
    }

    fn after(&self, start: &str) -> Option<&str> {
        Some(self.message.split_once(start)?.1)
    }

    fn between(&self, start: &str, end: &str) -> Option<&str> {
        Some(self.after(start)?.split_once(end)?.0)
    }
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/refusal.txt"));
}
