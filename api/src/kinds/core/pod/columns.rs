//! Columns of pods, with the status that kubectl shows, such as `Running`, `CrashLoopBackOff` or `Init:0/1`.

use crate::component;
use crate::kinds::prelude::*;

/// Returns the row condition `Completed` of finished pods. Clients can hide these rows.
pub fn conditions(pod: &Value) -> Vec<Value> {
    let phase = text(&pod["status"]["phase"]);
    let message = match phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return Vec::new(),
    };
    vec![json!({"type": "Completed", "status": "True", "reason": phase, "message": message})]
}

/// Summary of a pod's container statuses.
struct ContainerSummary {
    reason: String,
    ready: usize,
    restarts: i64,
    restarted_at: Option<Timestamp>,
}

pub fn columns(pod: &Value, now: Timestamp) -> Vec<Column> {
    let summary = summarize(pod);
    let spec = &pod["spec"];
    let status = &pod["status"];
    let total = items(&spec["containers"]).len() + sidecars(pod).count();
    let restarts = match summary.restarted_at {
        Some(at) if summary.restarts > 0 => {
            format!(
                "{} ({} ago)",
                summary.restarts,
                time::human_duration(now.duration_since(at))
            )
        }
        _ => summary.restarts.to_string(),
    };
    let ip = items(&status["podIPs"])
        .first()
        .map_or(text(&status["podIP"]), |ip| text(&ip["ip"]));
    vec![
        Column::name(pod),
        Column::text("Ready", format!("{}/{total}", summary.ready).into()),
        Column::text("Status", summary.reason.into()),
        Column::text("Restarts", restarts.into()),
        Column::age(pod, now),
        Column::wide("IP", cell::or_none(ip)),
        Column::wide("Node", cell::or_none(text(&spec["nodeName"]))),
        Column::wide(
            "Nominated Node",
            cell::or_none(text(&status["nominatedNodeName"])),
        ),
        Column::wide("Readiness Gates", readiness_gates(pod)),
    ]
}

fn readiness_gates(pod: &Value) -> Value {
    let readiness_gates = items(&pod["spec"]["readinessGates"]);
    if readiness_gates.is_empty() {
        return "<none>".into();
    }
    let met = |gate: &&Value| condition(pod, text(&gate["conditionType"])) == Some("True");
    format!(
        "{}/{}",
        readiness_gates.iter().filter(met).count(),
        readiness_gates.len()
    )
    .into()
}

fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a str> {
    component::json::condition(pod, kind).map(|condition| text(&condition["status"]))
}

fn sidecars(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"])
        .iter()
        .filter(|container| component::json::is_sidecar(container))
}

fn is_sidecar(pod: &Value, name: &str) -> bool {
    sidecars(pod).any(|container| text(&container["name"]) == name)
}

fn summarize(pod: &Value) -> ContainerSummary {
    let status = &pod["status"];
    let status_reason = text(&status["reason"]);
    let phase = text(&status["phase"]);
    let mut summary = ContainerSummary {
        reason: if status_reason.is_empty() {
            phase.to_owned()
        } else {
            status_reason.to_owned()
        },
        ready: 0,
        restarts: 0,
        restarted_at: None,
    };
    if let Some(gated) = component::json::condition(pod, "PodScheduled")
        && text(&gated["reason"]) == "SchedulingGated"
    {
        summary.reason = "SchedulingGated".to_owned();
    }
    let initializing = summarize_init(pod, &mut summary);
    if !initializing || condition(pod, "Initialized") == Some("True") {
        summarize_main(pod, &mut summary);
    }
    if pod["metadata"]["deletionTimestamp"].is_string() {
        summary.reason = match status_reason {
            "NodeLost" => "Unknown".to_owned(),
            _ if matches!(phase, "Succeeded" | "Failed") => summary.reason,
            _ => "Terminating".to_owned(),
        };
    }
    summary
}

/// Summarizes the init containers. Returns whether the pod is still initializing.
fn summarize_init(pod: &Value, summary: &mut ContainerSummary) -> bool {
    let total = items(&pod["spec"]["initContainers"]).len();
    for (index, container) in items(&pod["status"]["initContainerStatuses"])
        .iter()
        .enumerate()
    {
        count_restarts(container, summary);
        let sidecar = is_sidecar(pod, text(&container["name"]));
        if sidecar && container["ready"] == true {
            summary.ready += 1;
        }
        let terminated = &container["state"]["terminated"];
        let waiting = &container["state"]["waiting"];
        if terminated["exitCode"] == 0 || (sidecar && container["started"] == true) {
            continue;
        }
        let waiting_reason = text(&waiting["reason"]);
        summary.reason = if terminated.is_object() {
            format!("Init:{}", termination_reason(terminated))
        } else if !waiting_reason.is_empty() && waiting_reason != "PodInitializing" {
            format!("Init:{waiting_reason}")
        } else {
            format!("Init:{index}/{total}")
        };
        return true;
    }
    false
}

fn summarize_main(pod: &Value, summary: &mut ContainerSummary) {
    // Once the pod is initialized, only the restarts of sidecars and main containers count.
    let init_restarts = std::mem::take(&mut summary.restarts);
    let init_restarted_at = summary.restarted_at.take();
    for container in items(&pod["status"]["initContainerStatuses"]) {
        if is_sidecar(pod, text(&container["name"])) {
            count_restarts(container, summary);
        }
    }
    let statuses = items(&pod["status"]["containerStatuses"]);
    let mut running = false;
    for container in statuses.iter().rev() {
        count_restarts(container, summary);
        let terminated = &container["state"]["terminated"];
        let waiting = &container["state"]["waiting"];
        let waiting_reason = text(&waiting["reason"]);
        if !waiting_reason.is_empty() {
            summary.reason = waiting_reason.to_owned();
        } else if terminated.is_object() {
            summary.reason = termination_reason(terminated);
        } else if container["ready"] == true && container["state"]["running"].is_object() {
            running = true;
            summary.ready += 1;
        }
    }
    if statuses.is_empty() {
        (summary.restarts, summary.restarted_at) = (init_restarts, init_restarted_at);
    }
    if summary.reason == "Completed" && running {
        summary.reason = if condition(pod, "Ready") == Some("True") {
            "Running"
        } else {
            "NotReady"
        }
        .to_owned();
    }
}

fn termination_reason(terminated: &Value) -> String {
    let reason = text(&terminated["reason"]);
    match (reason, terminated["signal"].as_i64().unwrap_or(0)) {
        ("", 0) => format!("ExitCode:{}", terminated["exitCode"].as_i64().unwrap_or(0)),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

fn count_restarts(container: &Value, summary: &mut ContainerSummary) {
    summary.restarts += container["restartCount"].as_i64().unwrap_or(0);
    let finished = text(&container["lastState"]["terminated"]["finishedAt"]);
    if let Ok(at) = finished.parse::<Timestamp>() {
        summary.restarted_at = summary.restarted_at.max(Some(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    fn check_pod(status: &str, expected: &str) {
        let object = format!(
            r#"{{"metadata":{{}},"spec":{{"nodeName":"n","containers":[{{"name":"a"}},{{"name":"b"}}],
                "initContainers":[{{"name":"i"}}]}},"status":{status}}}"#
        );
        let mut value: Value = serde_json::from_str(&object).unwrap();
        value["metadata"]["name"] = "it".into();
        let columns = columns(&value, "2026-01-01T01:00:00Z".parse().unwrap());
        assert_eq!(
            columns[1..4]
                .iter()
                .map(|it| text(&it.cell))
                .collect::<Vec<_>>()
                .join(" "),
            expected
        );
    }

    #[test]
    fn pod_status_shows_container_states() {
        let initialized = r#""conditions":[{"type":"Initialized","status":"True"},{"type":"Ready","status":"True"}]"#;
        check_pod(r#"{"phase":"Pending"}"#, "0/2 Pending 0");
        check_pod(
            r#"{"phase":"Pending","initContainerStatuses":[{"name":"i","state":{"running":{}}}]}"#,
            "0/2 Init:0/1 0",
        );
        check_pod(
            r#"{"phase":"Pending","initContainerStatuses":[{"name":"i","restartCount":2,"state":{"waiting":{"reason":"CrashLoopBackOff"}},
                "lastState":{"terminated":{"finishedAt":"2026-01-01T00:55:00Z"}}}]}"#,
            "0/2 Init:CrashLoopBackOff 2 (5m ago)",
        );
        let done = r#""initContainerStatuses":[{"name":"i","state":{"terminated":{"exitCode":0,"reason":"Completed"}}}]"#;
        check_pod(
            &format!(
                r#"{{"phase":"Running",{done},{initialized},"containerStatuses":[
                {{"name":"a","ready":true,"state":{{"running":{{}}}}}},{{"name":"b","ready":true,"state":{{"running":{{}}}}}}]}}"#
            ),
            "2/2 Running 0",
        );
        check_pod(
            &format!(
                r#"{{"phase":"Running",{done},{initialized},"containerStatuses":[
                {{"name":"a","ready":true,"state":{{"running":{{}}}}}},{{"name":"b","state":{{"waiting":{{"reason":"ImagePullBackOff"}}}}}}]}}"#
            ),
            "1/2 ImagePullBackOff 0",
        );
        check_pod(
            &format!(
                r#"{{"phase":"Failed",{done},{initialized},"containerStatuses":[
                {{"name":"a","state":{{"terminated":{{"exitCode":137,"reason":"OOMKilled"}}}}}}]}}"#
            ),
            "0/2 OOMKilled 0",
        );
        check_pod(r#"{"phase":"Failed","reason":"Evicted"}"#, "0/2 Evicted 0");
    }

    #[test]
    fn deleted_pod_is_terminating() {
        check_row(
            &super::super::KIND,
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:30:00Z"},
                "spec": {"containers": [{"name": "a"}]}, "status": {"phase": "Running"}}),
            "it | 0/1 | Terminating | 0 | 60m | <none> | <none> | <none> | <none>",
        );
    }
}
