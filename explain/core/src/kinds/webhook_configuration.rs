//! Mutating and validating webhook configurations: whether their webhooks can be called.

use api::json::fields::items;
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use super::service::{self, external_name, port_list, ports};
use crate::context::{Context, ExplainResult};

pub const GROUP: &str = "admissionregistration.k8s.io";
pub const MUTATING: &str = "MutatingWebhookConfiguration";
pub const VALIDATING: &str = "ValidatingWebhookConfiguration";
/// Port of a reference to a Service that names none.
const DEFAULT_PORT: i64 = 443;
const PORT_NOT_FOUND: &str = "PortNotFound";

pub fn explain(cx: &Context<'_>, id: &ObjectId, configuration: &Value) -> ExplainResult {
    let mut findings = Vec::new();
    for (index, hook) in items(&configuration["webhooks"]).iter().enumerate() {
        let causes = backend(cx, id, index, hook);
        if !causes.is_empty() {
            let finding = unreachable(id, index, hook, causes);
            let worst = if hook["failurePolicy"] == "Ignore" {
                Verdict::Notice
            } else {
                Verdict::Broken
            };
            findings.push(Finding {
                verdict: finding.verdict.min(worst),
                ..finding
            });
        }
    }
    let healthy = Finding::healthy(
        "NoProblem",
        id.clone(),
        "refers to no Service with a problem",
    )
    .evidence("its webhooks were not called, so their certificates and responses are not checked");
    Ok(service::or_healthy(findings, healthy))
}

/// Returns the finding that a webhook has failed or denied a request; `None` if it no longer can.
pub fn refusal(cx: &Context<'_>, name: &str, message: &str) -> Option<Finding> {
    let is_denial = message.contains("denied the request");
    for kind in [MUTATING, VALIDATING] {
        let Ok(configurations) = cx.list_json(GROUP, kind, "") else {
            let id = ObjectId::new(GROUP, "Webhook", "", name);
            return Some(Finding::broken(
                "WebhookRefuses",
                id,
                format!("refuses them: {message}"),
            ));
        };
        for configuration in &configurations {
            let Some((index, hook)) = items(&configuration["webhooks"])
                .iter()
                .enumerate()
                .find(|(_, hook)| hook["name"] == name)
            else {
                continue;
            };
            let name = configuration["metadata"]["name"]
                .as_str()
                .unwrap_or_default();
            let id = ObjectId::new(GROUP, kind, "", name);
            if is_denial {
                let finding = Finding::broken(
                    "WebhookDenies",
                    id,
                    format!("has denied the last attempt: {message}"),
                );
                return Some(finding.advice("change the template as the webhook demands"));
            }
            let mut finding = unreachable(&id, index, hook, backend(cx, &id, index, hook))
                .evidence(format!("last error: {message}"));
            if ["deadline", "timed out"]
                .iter()
                .any(|sign| message.contains(*sign))
            {
                finding
                    .evidence
                    .push(format!("its timeoutSeconds is {}", hook["timeoutSeconds"]));
            }
            if message.to_lowercase().contains("certificate") {
                finding.field = format!("webhooks[{index}].clientConfig.caBundle");
                finding.fixes.insert(
                    0,
                    Fix::guess("set caBundle to the CA of a valid certificate of the webhook"),
                );
            }
            return (hook["failurePolicy"] != "Ignore").then_some(finding);
        }
    }
    None
}

fn unreachable(id: &ObjectId, index: usize, hook: &Value, causes: Vec<Finding>) -> Finding {
    let name = hook["name"].as_str().unwrap_or_default();
    let effect = if hook["failurePolicy"] == "Ignore" {
        "are not checked"
    } else {
        "fail"
    };
    let message = format!(
        "has the webhook {name}, which cannot be called, so the requests that it matches {effect}"
    );
    let verdict = if causes.is_empty() {
        Verdict::Broken
    } else {
        Verdict::of(&causes)
    };
    let fix = Fix::guess(
        "if the webhook was uninstalled, or blocks its own pods, delete its configuration",
    )
    .command(format!("orlop delete {}", id.arguments()))
    .risk(Risk::WeakensSecurity);
    let has_wrong_port = causes.iter().any(|cause| cause.reason == PORT_NOT_FOUND);
    let finding = Finding::new(verdict, "WebhookUnreachable", id.clone(), message)
        .field(format!("webhooks[{index}].clientConfig"))
        .because(causes);
    if has_wrong_port {
        finding
    } else {
        finding.fix(fix)
    }
}

/// Returns what keeps the Service of a webhook or an APIService from responding. `owner` has `reference` at `path`.
pub fn service_problems(
    cx: &Context<'_>,
    owner: &ObjectId,
    path: &str,
    reference: &Value,
) -> Vec<Finding> {
    let Some((namespace, name)) = reference["namespace"]
        .as_str()
        .zip(reference["name"].as_str())
    else {
        return Vec::new();
    };
    let id = ObjectId::named::<Service>(namespace, name);
    // Zero replicas are healthy for a Deployment, but not for those who depend on it.
    match scaled_to_zero(cx, &id) {
        Some(deployment) => {
            vec![Finding::broken("NoEndpoints", id, "has no endpoints").because([deployment])]
        }
        None => {
            let causes = cx.causes(&id);
            let port = reference["port"].as_i64().unwrap_or(DEFAULT_PORT);
            if causes.is_empty() {
                port_problems(cx, owner, path, id, port)
            } else {
                causes
            }
        }
    }
}

/// Returns the problems of the port that the API server calls. The Service is healthy if another one works.
fn port_problems(
    cx: &Context<'_>,
    owner: &ObjectId,
    path: &str,
    id: ObjectId,
    number: i64,
) -> Vec<Finding> {
    let found = cx.get::<Service>(&id.namespace, &id.name).ok().flatten();
    let Some(found) = found.filter(|found| external_name(found).is_none()) else {
        return Vec::new();
    };
    let Some(index) = ports(&found)
        .iter()
        .position(|port| i64::from(port.port) == number)
    else {
        return vec![wrong_port(
            cx,
            owner,
            &format!("{path}.port"),
            &found,
            number,
        )];
    };
    service::follow(cx, &found, index)
        .map_or_else(|error| vec![error.finding(id)], |traffic| traffic.problems)
}

/// Returns the finding that `field` of `owner` names a port that the Service lacks.
fn wrong_port(
    cx: &Context<'_>,
    owner: &ObjectId,
    field: &str,
    found: &Service,
    number: i64,
) -> Finding {
    let message = format!(
        "calls port {number} of {}, whose ports are {}",
        ObjectId::of(found),
        port_list(found)
    );
    let mut finding = Finding::broken(PORT_NOT_FOUND, owner.clone(), message).field(field);
    let mut working = Vec::new();
    for (index, port) in ports(found)
        .iter()
        .enumerate()
        .filter(|(_, port)| service::protocol(port) == "TCP")
    {
        let Ok(traffic) = service::follow(cx, found, index) else {
            continue;
        };
        if traffic
            .targets
            .iter()
            .any(|(_, target)| i64::from(*target) == number)
        {
            finding.evidence.push(format!(
                "{number} is the port of the pods, to which port {} leads",
                port.port
            ));
            working = vec![(port.port, traffic.is_observed)];
            break;
        }
        working.extend(
            traffic
                .problems
                .is_empty()
                .then_some((port.port, traffic.is_observed)),
        );
    }
    let [(port, is_observed)] = working[..] else {
        return finding.advice(format!(
            "set {field} to the port of the Service that serves HTTPS"
        ));
    };
    let summary = format!("call port {port} of the Service");
    let fix = if is_observed {
        Fix::observed(summary)
    } else {
        Fix::guess(summary)
    };
    finding.fix_field(fix, port)
}

fn backend(cx: &Context<'_>, id: &ObjectId, index: usize, hook: &Value) -> Vec<Finding> {
    let field = format!("webhooks[{index}].clientConfig.service");
    service_problems(cx, id, &field, &hook["clientConfig"]["service"])
}

fn scaled_to_zero(cx: &Context<'_>, service: &ObjectId) -> Option<Finding> {
    let object = cx
        .get::<Service>(&service.namespace, &service.name)
        .ok()??;
    let labels = object
        .spec
        .as_ref()?
        .selector
        .as_ref()
        .filter(|labels| !labels.is_empty())?;
    let selector = service::selector_of(labels);
    let mut deployments = cx.list::<Deployment>(&service.namespace).ok()?;
    deployments.retain(|deployment| {
        deployment
            .spec
            .template
            .metadata
            .as_ref()
            .is_some_and(|meta| selector.matches(&meta.labels))
    });
    if deployments
        .iter()
        .any(|deployment| deployment.spec.replicas != Some(0))
    {
        return None;
    }

    let first = deployments.first()?;
    let finding = Finding::broken(
        "ScaledToZero",
        ObjectId::of::<Deployment>(first),
        "is scaled to 0 replicas",
    );
    Some(
        finding
            .field("spec.replicas")
            .fix_field(Fix::guess("scale it to 1 replica"), 1),
    )
}
