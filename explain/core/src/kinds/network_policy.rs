//! NetworkPolicies: mistakes that show without a connection. Those that concern one are in [`flow`].

pub(super) mod drops;
pub(super) mod flow;
mod near_miss;

use api_typed::component::label_selector;
use api_typed::object::Object;
use explain_types::{Finding, Fix, ObjectId, Verdict};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::service::{label_list, samples};
use super::warnings;
use crate::context::{Context, ExplainResult};
use crate::near_match::label_mismatch;

/// Maximum number of dropped connections that are named for each direction.
const MAX_NOTICES: usize = 3;

pub fn explain(cx: &Context<'_>, policy: &NetworkPolicy) -> ExplainResult {
    let id = ObjectId::of(policy);
    let spec = policy.spec.clone().unwrap_or_default();
    let selector = spec.pod_selector.unwrap_or_default();
    let pods = cx.select::<Pod>(policy.namespace(), &label_selector(Some(&selector)))?;
    if pods.is_empty() {
        let all = cx.one_per_label_set::<Pod>(policy.namespace())?;
        let wanted = selector.match_labels.unwrap_or_default();
        let near = all
            .iter()
            .find_map(|pod| Some(label_mismatch(&wanted, pod.metadata.labels.as_ref()?)?.found));
        if let Some((key, value)) = near {
            let message = format!(
                "has no effect: no pod has the labels {}",
                label_list(&wanted)
            );
            let finding = Finding::notice("SelectsNoPod", id, message).field("spec.podSelector");
            return Ok(vec![
                finding.evidence(format!("a pod has the label {key}={value}")),
            ]);
        }
    }
    let types = spec.policy_types.unwrap_or_default();
    let sampled = samples(&pods);
    let has_ingress = spec.ingress.is_some_and(|rules| !rules.is_empty());
    let has_egress = spec.egress.is_some_and(|rules| !rules.is_empty());
    for (kind, has_rules) in [("Ingress", has_ingress), ("Egress", has_egress)] {
        if has_rules && !types.is_empty() && !types.iter().any(|policy_type| policy_type == kind) {
            let message = format!(
                "has {} rules without effect: policyTypes lacks {kind}",
                kind.to_lowercase()
            );
            let fix = Fix::guess(format!(
                "add {kind}, after which all other connections in that direction are dropped"
            ));
            return Ok(vec![
                Finding::notice("RulesIgnored", id, message)
                    .field("spec.policyTypes")
                    .fix(fix),
            ]);
        }
    }
    // A policy without egress rules is meant to drop everything.
    if has_egress {
        for pod in &sampled {
            if let Some(finding) = flow::to_dns(cx, pod)?.filter(|finding| finding.object == id) {
                return Ok(vec![Finding {
                    verdict: Verdict::Notice,
                    ..finding
                }]);
            }
        }
    }
    let key = format!("number of pods in {}", policy.namespace());
    let count = cx.cached(&key, || {
        cx.names("", "Pod", policy.namespace())
            .map_or(0, |names| names.len())
    });
    let own_drops = |is_egress: bool| -> Vec<Finding> {
        let found = sampled
            .iter()
            .flat_map(|pod| drops::notices(cx, pod, &|packet| packet.egress == is_egress));
        found
            .filter(|finding| finding.object == id)
            .take(MAX_NOTICES)
            .collect()
    };
    let mut findings = own_drops(true);
    let refused = own_drops(false);
    findings.extend(warnings::recent(cx, &id, policy, &["PolicyTooLarge"]));
    // The event says which port an Ingress or route uses. Whether it is still blocked follows from the policies.
    let blocked = warnings::recent(cx, &id, policy, &["GatewayBlocked"]);
    let port = blocked.first().and_then(|notice| {
        notice
            .evidence
            .first()?
            .split_once(" port ")?
            .1
            .split(' ')
            .next()?
            .parse::<u16>()
            .ok()
    });
    findings.extend(port.and_then(|port| drops::of_gateway(cx, &id, &sampled, port)));
    if !findings.is_empty() {
        return Ok(findings);
    }
    let message = format!(
        "applies to {} of {} pods; check a connection with: orlop why WORKLOAD --to HOST:PORT",
        pods.len(),
        count
    );
    // To keep others out is the purpose of a policy.
    let evidence = refused
        .iter()
        .map(|notice| format!("seen recently: it {}", notice.message))
        .collect();
    Ok(vec![Finding {
        evidence,
        ..Finding::healthy("Applies", id, message)
    }])
}
