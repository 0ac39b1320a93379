//! Describes a pod or a pod template.

use api::json::fields::{entries, items, number_at};
use serde_json::Value;

use super::container;
use super::text::{PrefixWriter, long_time, pairs};
use super::volume;
use super::workload::controlled_by;
use crate::client_config::text_at;

/// Writes a pod.
pub fn write(text: &mut PrefixWriter, pod: &Value) {
    text.metadata(pod);
    text.field(0, "Priority", number_at(pod, "/spec/priority"));
    text.unless_empty(
        0,
        "Priority Class Name",
        text_at(pod, "/spec/priorityClassName"),
    );
    text.unless_empty(
        0,
        "Service Account",
        text_at(pod, "/spec/serviceAccountName"),
    );
    match (
        text_at(pod, "/spec/nodeName"),
        text_at(pod, "/status/hostIP"),
    ) {
        ("", _) => text.field(0, "Node", "<none>"),
        (node, ip) => text.field(0, "Node", format!("{node}/{ip}")),
    }
    match text_at(pod, "/status/startTime") {
        "" => {}
        start => text.field(0, "Start Time", long_time(start)),
    }
    text.labels_and_annotations(pod);
    phase(text, pod);
    text.unless_empty(
        0,
        "SeccompProfile",
        text_at(pod, "/spec/securityContext/seccompProfile/type"),
    );
    addresses(text, pod);
    controlled_by(text, pod);
    for (title, spec, status) in [
        (
            "Init Containers",
            "/spec/initContainers",
            "/status/initContainerStatuses",
        ),
        (
            "Containers",
            "/spec/containers",
            "/status/containerStatuses",
        ),
    ] {
        container::write_all(text, title, pod.pointer(spec), pod.pointer(status), 0);
    }
    text.conditions(pod, &[("Type", "/type"), ("Status", "/status")]);
    volume::write_all(text, pod.pointer("/spec/volumes"), 0);
    text.field(0, "QoS Class", text_at(pod, "/status/qosClass"));
    scheduling(text, pod.get("spec"), 0);
}

/// Writes the phase of the pod, or since when it is terminating, with reason and message.
fn phase(text: &mut PrefixWriter, pod: &Value) {
    match text_at(pod, "/metadata/deletionTimestamp") {
        "" => text.field(0, "Status", text_at(pod, "/status/phase")),
        deletion => {
            let age = super::age_of(deletion, jiff::Timestamp::now());
            text.field(0, "Status", format!("Terminating (lasts {age})"));
            let grace = number_at(pod, "/metadata/deletionGracePeriodSeconds");
            text.field(0, "Termination Grace Period", format!("{grace}s"));
        }
    }
    text.unless_empty(0, "Reason", text_at(pod, "/status/reason"));
    text.unless_empty(0, "Message", text_at(pod, "/status/message"));
}

fn addresses(text: &mut PrefixWriter, pod: &Value) {
    text.field(0, "IP", text_at(pod, "/status/podIP"));
    match pod
        .pointer("/status/podIPs")
        .and_then(Value::as_array)
        .filter(|ips| !ips.is_empty())
    {
        None => text.field(0, "IPs", "<none>"),
        Some(ips) => {
            text.line(0, "IPs:");
            ips.iter()
                .for_each(|ip| text.field(1, "IP", text_at(ip, "/ip")));
        }
    }
}

/// Writes node selector, tolerations and topology spread constraints.
fn scheduling(text: &mut PrefixWriter, spec: Option<&Value>, level: usize) {
    let spec = spec.unwrap_or(&Value::Null);
    text.lines(
        level,
        "Node-Selectors",
        &pairs(spec.get("nodeSelector"), "="),
    );
    let mut lines: Vec<String> = items(&spec["tolerations"]).iter().map(toleration).collect();
    lines.sort();
    text.lines(level, "Tolerations", &lines);
    let lines: Vec<String> = items(&spec["topologySpreadConstraints"])
        .iter()
        .map(spread_text)
        .collect();
    if !lines.is_empty() {
        text.lines(level, "Topology Spread Constraints", &lines);
    }
}

fn spread_text(constraint: &Value) -> String {
    let selector = api::selector::LabelSelector::from_object(
        constraint.get("labelSelector").unwrap_or(&Value::Null),
    );
    format!(
        "{}:{} when max skew {} is exceeded for selector {}",
        text_at(constraint, "/topologyKey"),
        text_at(constraint, "/whenUnsatisfiable"),
        number_at(constraint, "/maxSkew"),
        selector
            .map(|selector| selector.to_string())
            .unwrap_or_default()
    )
}

fn toleration(toleration: &Value) -> String {
    let mut text = text_at(toleration, "/key").to_owned();
    if let value @ [_, ..] = text_at(toleration, "/value").as_bytes() {
        text.push_str(&format!("={}", String::from_utf8_lossy(value)));
    }
    let effect = text_at(toleration, "/effect");
    if !effect.is_empty() {
        text.push_str(&format!(":{effect}"));
    }
    let exists = text_at(toleration, "/operator") == "Exists";
    if exists && text_at(toleration, "/value").is_empty() {
        text.push_str(if text.is_empty() {
            "op=Exists"
        } else {
            " op=Exists"
        });
    }
    if let Some(seconds) = toleration.get("tolerationSeconds").and_then(Value::as_i64) {
        text.push_str(&format!(" for {seconds}s"));
    }
    text
}

/// Writes a pod template with its title.
pub fn write_template(text: &mut PrefixWriter, template: Option<&Value>) {
    text.line(0, "Pod Template:");
    let Some(template) = template.filter(|template| !template.is_null()) else {
        return text.line(0, "  <unset>");
    };

    text.pairs(1, "Labels", template.pointer("/metadata/labels"));
    if entries(&template["metadata"]["annotations"])
        .next()
        .is_some()
    {
        text.annotations(1, template.pointer("/metadata/annotations"));
    }
    text.unless_empty(
        1,
        "Service Account",
        text_at(template, "/spec/serviceAccountName"),
    );
    container::write_all(
        text,
        "Init Containers",
        template.pointer("/spec/initContainers"),
        None,
        1,
    );
    container::write_all(
        text,
        "Containers",
        template.pointer("/spec/containers"),
        None,
        1,
    );
    volume::write_all(text, template.pointer("/spec/volumes"), 1);
    text.unless_empty(
        1,
        "Priority Class Name",
        text_at(template, "/spec/priorityClassName"),
    );
    scheduling(text, template.get("spec"), 1);
}

/// Returns an aligned pod template for `rollout history`. A change cause is shown as annotation.
pub fn template_text(template: &Value, change_cause: &str) -> String {
    let mut template = template.clone();
    if !change_cause.is_empty() {
        template["metadata"]["annotations"]["kubernetes.io/change-cause"] =
            Value::from(change_cause);
    }
    let mut text = PrefixWriter::default();
    write_template(&mut text, Some(&template));
    crate::tabwriter::align(&text.finish(), crate::tabwriter::DESCRIPTION)
}
