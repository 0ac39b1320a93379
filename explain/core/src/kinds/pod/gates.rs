//! Readiness gates whose condition is false, or that nothing sets.

use std::collections::BTreeSet;

use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use explain_types::fix::{Fix, Write};
use explain_types::{Finding, Verdict};
use k8s_openapi::api::core::v1::Pod;

use super::subject::{Subject, duration};

/// Seconds in which a controller that runs adds the condition of a gate, at least as false.
const REACTION_SECONDS: i64 = 5;
/// Seconds that a controller has to make the condition true.
const GATE_SECONDS: i64 = 120;

/// Types of the conditions that the pods of a namespace have.
struct ConditionTypes(BTreeSet<String>);

/// Explains the first closed gate of a pod whose containers have been ready for `age` seconds.
pub fn explain(subject: &Subject<'_>, age: i64) -> Option<Finding> {
    let pod = subject.pod;
    let gates = subject.spec.readiness_gates.as_deref()?;
    let mut types = gates
        .iter()
        .map(|gate| gate.condition_type.as_str())
        .enumerate();
    let (index, gate) = types.find(|(_, gate)| pod.true_condition(gate).is_none())?;
    let field = format!("spec.readinessGates[{index}]");
    let condition = pod.condition(gate);
    let check = Fix::guess(format!(
        "check that the controller which sets the condition {gate} runs"
    ));
    if condition.is_some() || age <= REACTION_SECONDS || is_set_on_others(subject, gate) {
        let verdict = if age > GATE_SECONDS {
            Verdict::Broken
        } else {
            Verdict::Starting
        };
        let message = format!("waits for the readiness gate {gate}");
        let mut finding =
            Finding::new(verdict, "ReadinessGate", subject.id(), message).field(field);
        finding.evidence.extend(condition.and_then(|condition| {
            condition
                .message
                .clone()
                .or_else(|| condition.reason.clone())
        }));
        return Some(if verdict == Verdict::Broken {
            finding.fix(check)
        } else {
            finding
        });
    }
    let message = format!("has the readiness gate {gate}, whose condition nothing has set");
    let finding = Finding::broken("ReadinessGateNotSet", subject.id(), message)
        .field(field)
        .evidence(format!(
            "its containers have been ready for {}",
            duration(age)
        ))
        .fix(check);
    let template = subject.cx.pod_template(pod);
    let mut remove =
        Fix::guess("remove the gate, if no controller in this cluster is meant to set it");
    if gates.len() == 1 && template.is_mutable() {
        let field = template.field("spec.readinessGates");
        remove = remove.write(Write::remove(template.object, field));
    }
    Some(finding.fix(remove))
}

/// Whether a pod of the namespace has the condition, which shows that its controller exists.
fn is_set_on_others(subject: &Subject<'_>, gate: &str) -> bool {
    let cx = subject.cx;
    let namespace = subject.pod.namespace();
    let types = cx.cached(namespace, || {
        // The answer names a permission that is missing.
        let pods = cx.list::<Pod>(namespace).unwrap_or_default();
        let conditions = pods.iter().flat_map(|pod| pod.conditions());
        ConditionTypes(
            conditions
                .map(|condition| condition.type_.clone())
                .collect(),
        )
    });
    types.0.contains(gate)
}
