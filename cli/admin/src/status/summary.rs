//! Formats the cluster summary of `orlop status`.

use apiserver_core::admin_api::MemberInfo;
use apiserver_core::keyring::KeyringStatus;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use kubectl::client_config::text_at;
use kubectl::describe::{event, node};
use kubectl::pod_lookup::condition;
use kubectl::tabwriter;

/// Maximum age of the warning events to show.
const MAX_WARNING_AGE: SignedDuration = SignedDuration::from_mins(15);
/// Certificates that expire within this time are shown in yellow.
const EXPIRY_WARNING_DAYS: i64 = 90;
/// Certificates that expire within this time are shown in red.
const EXPIRY_ALARM_DAYS: i64 = 14;
/// Server certificates are valid for a day, and are renewed automatically 8 hours before they expire.
const SERVER_EXPIRY: ExpiryThresholds = ExpiryThresholds { late_hours: 7, alarm_hours: 2 };
/// Node certificates are valid for 30 days, and are renewed automatically at least 10 days before they expire.
const NODE_EXPIRY: ExpiryThresholds = ExpiryThresholds { late_hours: 9 * 24, alarm_hours: 2 * 24 };
/// Maximum number of warnings to show.
const MAX_WARNINGS: usize = 10;

const RED: &str = "\x1b[31m";
const GREEN: &str = "\x1b[32m";
const YELLOW: &str = "\x1b[33m";
const PLAIN: &str = "\x1b[0m";

/// Remaining lifetimes at which a certificate with automatic renewal is reported.
#[derive(Clone, Copy, Debug)]
struct ExpiryThresholds {
    /// Below this, the renewal is overdue.
    late_hours: i64,
    /// Below this, it is shown in red.
    alarm_hours: i64,
}

/// Data for the summary, as fetched from the server.
#[derive(Debug, Default)]
pub struct ClusterSummary {
    /// URL of the API server.
    pub server: String,
    /// Response of `/version`.
    pub version: Value,
    /// Response of `/readyz?verbose`.
    pub readyz: String,
    /// Control plane servers; empty if unknown.
    pub members: Vec<MemberInfo>,
    /// Names and expiry times of certificates that are not renewed automatically.
    pub certificates: Vec<(&'static str, Timestamp)>,
    /// Keys of the cluster; empty if unknown.
    pub keys: KeyringStatus,
    /// All nodes.
    pub nodes: Vec<Value>,
    /// All pods.
    pub pods: Vec<Value>,
    /// All deployments.
    pub deployments: Vec<Value>,
    /// All daemon sets.
    pub daemon_sets: Vec<Value>,
    /// All stateful sets.
    pub stateful_sets: Vec<Value>,
    /// All events.
    pub events: Vec<Value>,
}

/// Formats the summary, with colors if it is printed to a terminal.
pub fn format(cluster: &ClusterSummary, now: Timestamp, colors: bool) -> String {
    let colors = Colors(colors);
    let mut out = server(cluster, colors);
    out.push_str(&members(&cluster.members, colors));
    out.push_str(&certificates(&cluster.certificates, now, colors));
    out.push_str(&renewed_certificates(&cluster.keys.certificates, now, colors));
    out.push_str(&rotations(&cluster.keys, colors));
    out.push_str(&nodes(cluster, colors));
    out.push_str(&workloads(cluster, colors));
    out.push_str(&warnings(cluster, now, colors));
    out
}

/// Whether to use colors.
#[derive(Clone, Copy)]
struct Colors(bool);

// === impl Colors ===

impl Colors {
    fn apply(self, color: &str, text: &str) -> String {
        if self.0 { format!("{color}{text}{PLAIN}") } else { text.to_owned() }
    }
}

fn server(cluster: &ClusterSummary, colors: Colors) -> String {
    let checks: Vec<&str> = cluster.readyz.lines().filter(|line| line.starts_with('[')).collect();
    let failed: Vec<&str> = checks.iter().filter(|line| !line.starts_with("[+]")).copied().collect();
    let ready = failed.is_empty()
        && (cluster.readyz.contains("passed") || cluster.readyz.trim() == "ok" || !checks.is_empty());
    let state = match (ready, failed.as_slice()) {
        (true, _) => colors.apply(GREEN, "ready"),
        (false, []) => colors.apply(RED, "not ready"),
        (false, failed) => colors.apply(RED, &format!("not ready: {}", failed.join("; "))),
    };
    let passed = checks.len() - failed.len();
    let check_count =
        if checks.is_empty() { String::new() } else { format!(" ({passed} of {} checks)", checks.len()) };
    format!(
        "API server    {} {}  {state}{check_count}\n",
        cluster.server.trim_end_matches('/'),
        text_at(&cluster.version, "/gitVersion")
    )
}

fn members(members: &[MemberInfo], colors: Colors) -> String {
    if members.len() < 2 {
        return String::new();
    }
    let reachable = members.iter().filter(|member| member.applied_index.is_some()).count();
    let color = if reachable == members.len() { GREEN } else { RED };
    let count = colors.apply(color, &format!("{reachable} of {} reachable", members.len()));
    let leader = members
        .iter()
        .find(|member| member.leader)
        .map_or_else(|| colors.apply(RED, "no leader"), |leader| format!("leader {}", leader.name));
    let mut table = String::from("  NAME\tROLE\tADDRESS\tAPPLIED\n");
    for member in members {
        let applied = member.applied_index.map_or("unreachable".to_owned(), |index| index.to_string());
        table.push_str(&format!("  {}\t{}\t{}\t{applied}\n", member.name, member.role, member.address));
    }
    format!("Servers       {count}, {leader}\n{}", tabwriter::align(&table, tabwriter::TABLE))
}

fn certificates(certificates: &[(&str, Timestamp)], now: Timestamp, colors: Colors) -> String {
    let texts: Vec<String> = certificates
        .iter()
        .map(|(name, expiry)| {
            let days = expiry.duration_since(now).as_hours() / 24;
            let color = if days < EXPIRY_ALARM_DAYS { RED } else { YELLOW };
            let text = format!("{name} expires in {days} days");
            if days < EXPIRY_WARNING_DAYS { colors.apply(color, &text) } else { text }
        })
        .collect();
    if texts.is_empty() { String::new() } else { format!("Certificates  {}\n", texts.join(", ")) }
}

/// Formats the next expiry of a server or node certificate, and lists those whose automatic renewal is overdue.
fn renewed_certificates(certificates: &[(String, Timestamp)], now: Timestamp, colors: Colors) -> String {
    let Some((first, expiry)) = certificates.iter().min_by_key(|(_, expiry)| *expiry) else {
        return String::new();
    };
    let hours_until = |expiry: &Timestamp| expiry.duration_since(now).as_hours();
    let mut out = format!(
        "              next expiry of a server or node certificate: {first}, in {}h\n",
        hours_until(expiry).max(0)
    );
    for (name, expiry) in certificates {
        let thresholds = if name.starts_with("node ") { NODE_EXPIRY } else { SERVER_EXPIRY };
        let hours = hours_until(expiry);
        if hours >= thresholds.late_hours {
            continue;
        }
        let text = match hours {
            _ if *expiry < now => format!("certificate of {name} has expired"),
            ..48 => format!("certificate of {name} is not being renewed; expires in {hours}h"),
            _ => format!("certificate of {name} is not being renewed; expires in {} days", hours / 24),
        };
        let color = if hours < thresholds.alarm_hours { RED } else { YELLOW };
        out.push_str(&format!("              {}\n", colors.apply(color, &text)));
    }
    out
}

/// Lists the keys that are being rotated.
fn rotations(keys: &KeyringStatus, colors: Colors) -> String {
    let mut out = String::new();
    for (name, key) in
        [("ca", &keys.ca), ("service-account", &keys.token_key), ("encryption", &keys.store_key)]
    {
        let mut parts = Vec::new();
        if let Some(next) = &key.next {
            parts.push(format!("next key {next} announced"));
        }
        parts.extend(key.retired.iter().map(|(id, until)| format!("old key {id} valid until {until:.0}")));
        if !key.blocked_by.is_empty() {
            parts.push(colors.apply(YELLOW, &format!("waiting for {}", key.blocked_by.join(", "))));
        }
        if !parts.is_empty() {
            out.push_str(&format!("Key rotation  {name}: {}\n", parts.join("; ")));
        }
    }
    out
}

fn nodes(cluster: &ClusterSummary, colors: Colors) -> String {
    let ready = |node: &&Value| condition(node, "Ready") == "True";
    let count = cluster.nodes.iter().filter(ready).count();
    let color = if count == cluster.nodes.len() && count > 0 { GREEN } else { RED };
    let mut out = format!(
        "Nodes         {}\n",
        colors.apply(color, &format!("{count} of {} ready", cluster.nodes.len()))
    );
    let mut table = String::from("  NAME\tSTATUS\tPODS\tCPU\tMEMORY\n");
    for node in &cluster.nodes {
        table.push_str(&node_line(node, &cluster.pods));
    }
    if !cluster.nodes.is_empty() {
        out.push_str(&tabwriter::align(&table, tabwriter::TABLE));
    }
    out
}

fn node_line(node: &Value, pods: &[Value]) -> String {
    let name = text_at(node, "/metadata/name");
    let mut status = match condition(node, "Ready") {
        "True" => "Ready".to_owned(),
        _ => "NotReady".to_owned(),
    };
    if node.pointer("/spec/unschedulable").and_then(Value::as_bool) == Some(true) {
        status.push_str(",SchedulingDisabled");
    }
    for pressure in ["MemoryPressure", "DiskPressure", "PIDPressure"] {
        if condition(node, pressure) == "True" {
            status.push_str(&format!(",{pressure}"));
        }
    }
    let pods: Vec<&Value> = pods
        .iter()
        .filter(|pod| text_at(pod, "/spec/nodeName") == name)
        .filter(|pod| !api::component::json::is_terminal(pod))
        .collect();
    let requested = |resource: &str| {
        let requests = node::sum(pods.iter().map(|pod| node::pod_totals(pod, resource))).requests;
        let allocatable: Option<api::quantity::Quantity> = node
            .pointer("/status/allocatable")
            .and_then(|all| all.get(resource))
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok());
        match allocatable {
            Some(allocatable) if allocatable.as_f64() > 0.0 => {
                let percent = (requests.as_f64() / allocatable.as_f64() * 100.0).round();
                format!("{requests} of {allocatable} ({percent}%)")
            }
            _ => requests.to_string(),
        }
    };
    let max_pods = match text_at(node, "/status/allocatable/pods") {
        "" => String::new(),
        max => format!(" of {max}"),
    };
    let (cpu, memory) = (requested("cpu"), requested("memory"));
    format!("  {name}\t{status}\t{}{max_pods}\t{cpu}\t{memory}\n", pods.len())
}

fn workloads(cluster: &ClusterSummary, colors: Colors) -> String {
    let mut problems = Vec::new();
    let mut total = 0;
    let lists = [("deployment", &cluster.deployments), ("statefulset", &cluster.stateful_sets)];
    for (kind, list) in lists {
        for object in list {
            total += 1;
            let desired = object.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(1);
            let available = number(object, "/status/availableReplicas").max(if kind == "statefulset" {
                number(object, "/status/readyReplicas")
            } else {
                0
            });
            let updated = number(object, "/status/updatedReplicas");
            let counts = ReplicaCounts { available, updated, desired };
            problems.extend(workload_problem(cluster, kind, object, counts));
        }
    }
    for object in &cluster.daemon_sets {
        total += 1;
        let counts = ReplicaCounts {
            available: number(object, "/status/numberAvailable"),
            updated: number(object, "/status/updatedNumberScheduled"),
            desired: number(object, "/status/desiredNumberScheduled"),
        };
        problems.extend(workload_problem(cluster, "daemonset", object, counts));
    }
    for pod in cluster.pods.iter().filter(|pod| pod.pointer("/metadata/ownerReferences").is_none()) {
        total += 1;
        if let Some(reason) = pod_problem(pod, &cluster.events) {
            problems.push(format!(
                "  pod/{}\t{}\t\t{reason}\n",
                text_at(pod, "/metadata/name"),
                text_at(pod, "/metadata/namespace")
            ));
        }
    }
    let ready = total - problems.len();
    let color = if problems.is_empty() { GREEN } else { YELLOW };
    let mut out = format!("Workloads     {}\n", colors.apply(color, &format!("{ready} of {total} ready")));
    if !problems.is_empty() {
        let table = format!("  NAME\tNAMESPACE\tAVAILABLE\tREASON\n{}", problems.concat());
        out.push_str(&tabwriter::align(&table, tabwriter::TABLE));
    }
    out
}

fn number(object: &Value, pointer: &str) -> i64 {
    object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// Numbers of replicas of a workload.
struct ReplicaCounts {
    available: i64,
    updated: i64,
    desired: i64,
}

/// Returns a table row with the reasons why a workload is not ready, or `None` if it is.
fn workload_problem(
    cluster: &ClusterSummary,
    kind: &str,
    object: &Value,
    counts: ReplicaCounts,
) -> Option<String> {
    let ReplicaCounts { available, updated, desired } = counts;
    if available >= desired && updated >= desired {
        return None;
    }
    let mut reasons = Vec::new();
    for condition in object.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten() {
        let failed = matches!(
            (text_at(condition, "/type"), text_at(condition, "/status")),
            ("Progressing", "False") | ("ReplicaFailure", "True")
        );
        if failed {
            reasons.push(format!("{}: {}", text_at(condition, "/reason"), text_at(condition, "/message")));
        }
    }
    let selector =
        api::selector::LabelSelector::from_object(object.pointer("/spec/selector").unwrap_or(&Value::Null));
    for pod in &cluster.pods {
        let same_namespace = text_at(pod, "/metadata/namespace") == text_at(object, "/metadata/namespace");
        let selected =
            same_namespace && selector.as_ref().is_ok_and(|selector| selector.matches(&labels(pod)));
        if selected
            && let Some(reason) = pod_problem(pod, &cluster.events)
            && !reasons.contains(&reason)
        {
            reasons.push(reason);
        }
    }
    if reasons.is_empty() {
        reasons.push(if updated < desired {
            format!("{updated} of {desired} updated")
        } else {
            "starting".to_owned()
        });
    }
    Some(format!(
        "  {kind}/{}\t{}\t{available}/{desired}\t{}\n",
        text_at(object, "/metadata/name"),
        text_at(object, "/metadata/namespace"),
        reasons.join("; ")
    ))
}

fn labels(pod: &Value) -> std::collections::BTreeMap<String, String> {
    let labels = pod.pointer("/metadata/labels").and_then(Value::as_object);
    let pairs = labels.into_iter().flatten();
    pairs.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned())).collect()
}

/// Returns the reason why a pod is not ready, or `None` if it is ready or has succeeded.
fn pod_problem(pod: &Value, events: &[Value]) -> Option<String> {
    let phase = text_at(pod, "/status/phase");
    if phase == "Succeeded" || (phase == "Running" && condition(pod, "Ready") == "True") {
        return None;
    }
    if !text_at(pod, "/metadata/deletionTimestamp").is_empty() {
        return Some("terminating".to_owned());
    }
    if condition(pod, "PodScheduled") == "False" || text_at(pod, "/spec/nodeName").is_empty() {
        let conditions = pod.pointer("/status/conditions").and_then(Value::as_array);
        let scheduled = conditions.into_iter().flatten().find(|one| text_at(one, "/type") == "PodScheduled");
        let event = events.iter().find(|event| {
            text_at(event, "/reason") == "FailedScheduling"
                && text_at(event, "/involvedObject/uid") == text_at(pod, "/metadata/uid")
        });
        let text = scheduled.map(|condition| text_at(condition, "/message")).filter(|text| !text.is_empty());
        let text = text.or_else(|| event.map(|event| text_at(event, "/message")));
        return Some(
            text.map_or_else(|| "not scheduled yet".to_owned(), |text| format!("not scheduled: {text}")),
        );
    }
    for list in ["/status/initContainerStatuses", "/status/containerStatuses"] {
        for container in pod.pointer(list).and_then(Value::as_array).into_iter().flatten() {
            let name = text_at(container, "/name");
            let waiting = text_at(container, "/state/waiting/reason");
            if !waiting.is_empty() && !matches!(waiting, "PodInitializing" | "ContainerCreating") {
                let code = container.pointer("/lastState/terminated/exitCode").and_then(Value::as_i64);
                let last = code.map(|code| format!(" (exit code {code})")).unwrap_or_default();
                return Some(format!("container {name}: {waiting}{last}"));
            }
            if let Some(code) = container
                .pointer("/state/terminated/exitCode")
                .and_then(Value::as_i64)
                .filter(|code| *code != 0)
            {
                return Some(format!("container {name} exited with code {code}"));
            }
        }
    }
    match phase {
        "Failed" => Some(format!("failed {}", text_at(pod, "/status/reason")).trim_end().to_owned()),
        "Running" => Some("running, not ready".to_owned()),
        _ => Some("starting".to_owned()),
    }
}

fn warnings(cluster: &ClusterSummary, now: Timestamp, colors: Colors) -> String {
    let mut recent: Vec<&Value> = cluster
        .events
        .iter()
        .filter(|event| text_at(event, "/type") == "Warning")
        .filter(|event| {
            event::last_seen(event)
                .parse::<Timestamp>()
                .is_ok_and(|time| now.duration_since(time) < MAX_WARNING_AGE)
        })
        .collect();
    recent.sort_by_key(|event| std::cmp::Reverse(event::last_seen(event)));
    if recent.is_empty() {
        return "Warnings      none in the last 15 minutes\n".to_owned();
    }
    let count = colors.apply(YELLOW, &format!("{} in the last 15 minutes", recent.len()));
    let mut table = String::from("  AGE\tOBJECT\tREASON\tMESSAGE\n");
    for event in recent.iter().take(MAX_WARNINGS) {
        table.push_str(&format!(
            "  {}\t{}/{}\t{}\t{}\n",
            event::age(event, now),
            text_at(event, "/involvedObject/kind").to_lowercase(),
            text_at(event, "/involvedObject/name"),
            text_at(event, "/reason"),
            text_at(event, "/message").trim().replace('\n', " ")
        ));
    }
    format!("Warnings      {count}\n{}", tabwriter::align(&table, tabwriter::TABLE))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_shows_problems_of_all_parts() {
        let cluster = ClusterSummary {
            server: "https://127.0.0.1:6443/".to_owned(),
            version: json!({"gitVersion": "v1.37.0+orlop"}),
            readyz: "[+]ping ok\n[+]store ok\nreadyz check passed\n".to_owned(),
            members: [("s1", true, Some(7)), ("s2", false, None)]
                .map(|(name, leader, applied_index)| MemberInfo {
                    id: 1,
                    name: name.to_owned(),
                    address: "10.0.0.1:6443".to_owned(),
                    role: "voter".to_owned(),
                    leader,
                    applied_index,
                })
                .into(),
            certificates: vec![("CA", "2026-12-21T10:00:00Z".parse().expect("a time"))],
            keys: serde_json::from_value(json!({
                "ca": {"current": "b", "retired": [["a", "2026-11-22T10:00:00Z"]], "blockedBy": ["node n2"]},
                "tokenKey": {"current": "t1", "next": "t2"},
                "storeKey": {"current": "0"},
                "certificates": [
                    ["server s1", "2026-11-22T09:30:00Z"],
                    ["node n2", "2026-11-21T11:30:00Z"],
                    ["node n3", "2026-11-21T09:00:00Z"],
                    ["node n4", "2026-11-29T22:00:00Z"],
                    ["node n5", "2026-12-01T10:00:00Z"],
                ],
            }))
            .expect("keys"),
            nodes: vec![
                json!({"metadata": {"name": "node-1"}, "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]}}),
                json!({"metadata": {"name": "node-2"}, "spec": {"unschedulable": true}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}),
            ],
            pods: vec![
                json!({"metadata": {"name": "a", "namespace": "default", "labels": {"app": "web"}, "ownerReferences": [{}]}, "spec": {"nodeName": "node-1", "containers": [{"resources": {"requests": {"cpu": "500m"}}}]},
                    "status": {"phase": "Running", "containerStatuses": [{"name": "c", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}}}]}}),
                json!({"metadata": {"name": "b", "namespace": "default", "uid": "u"}, "status": {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False", "message": "0/2 nodes are available"}]}}),
            ],
            deployments: vec![
                json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "web"}}}, "status": {"updatedReplicas": 1}}),
            ],
            events: vec![
                json!({"type": "Warning", "reason": "BackOff", "message": "Back-off", "lastTimestamp": "2026-11-21T09:59:00Z", "involvedObject": {"kind": "Pod", "name": "a"}}),
            ],
            ..ClusterSummary::default()
        };
        let now = "2026-11-21T10:00:00Z".parse().expect("a time");
        assert_eq!(
            format(&cluster, now, false),
            "\
API server    https://127.0.0.1:6443 v1.37.0+orlop  ready (2 of 2 checks)
Servers       1 of 2 reachable, leader s1
  NAME   ROLE    ADDRESS         APPLIED
  s1     voter   10.0.0.1:6443   7
  s2     voter   10.0.0.1:6443   unreachable
Certificates  CA expires in 30 days
              next expiry of a server or node certificate: node n3, in 0h
              certificate of node n2 is not being renewed; expires in 1h
              certificate of node n3 has expired
              certificate of node n4 is not being renewed; expires in 8 days
Key rotation  ca: old key a valid until 2026-11-22T10:00:00Z; waiting for node n2
Key rotation  service-account: next key t2 announced
Nodes         1 of 2 ready
  NAME     STATUS                        PODS       CPU               MEMORY
  node-1   Ready                         1 of 110   500m of 2 (25%)   0 of 4Gi (0%)
  node-2   NotReady,SchedulingDisabled   0          0                 0
Workloads     0 of 2 ready
  NAME             NAMESPACE   AVAILABLE   REASON
  deployment/web   default     0/1         container c: CrashLoopBackOff (exit code 1)
  pod/b            default                 not scheduled: 0/2 nodes are available
Warnings      1 in the last 15 minutes
  AGE   OBJECT   REASON    MESSAGE
  60s   pod/a    BackOff   Back-off
"
        );
    }
}
