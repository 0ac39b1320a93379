//! Scheduling decisions as text fixtures: a cluster, pods in order, and the selected nodes or the
//! reasons.

use std::fmt::Write as _;
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use scheduler_core::{PodInfo, ScheduleResult, SchedulerCache};
use serde_json::{Map, Value, json};

/// Parses the `key=value` pairs of a line. Values may be JSON without spaces.
fn fields(words: &[&str]) -> Map<String, Value> {
    let pairs = words.iter().filter_map(|word| word.split_once('='));
    pairs
        .map(|(key, value)| {
            (
                key.to_owned(),
                serde_json::from_str(value).unwrap_or_else(|_| Value::String(value.to_owned())),
            )
        })
        .collect()
}

/// Converts `a:1,b:2` to a map of strings.
fn map(value: Option<&Value>) -> Value {
    let text = value.and_then(Value::as_str).unwrap_or_default();
    let pairs = text.split(',').filter_map(|pair| pair.split_once(':'));
    Value::Object(
        pairs
            .map(|(key, value)| (key.to_owned(), json!(value)))
            .collect(),
    )
}

fn text(value: &Value) -> Value {
    json!(
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    )
}

/// `node NAME cpu=4 memory=8Gi pods=110 labels=a:b taint=key:value:Effect cordoned=true images=name|size`,
/// and as JSON `handlers=…`.
fn node(name: &str, fields: &Map<String, Value>) -> Value {
    let mut allocatable = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
    for resource in [
        "cpu",
        "memory",
        "pods",
        "ephemeral-storage",
        "example.com/gpu",
    ] {
        if let Some(amount) = fields.get(resource) {
            allocatable[resource] = text(amount);
        }
    }
    let mut labels = map(fields.get("labels"));
    labels["kubernetes.io/hostname"] = json!(name);
    let taints: Vec<Value> = fields
        .get("taint")
        .and_then(Value::as_str)
        .into_iter()
        .map(|taint| {
            let parts: Vec<&str> = taint.split(':').collect();
            json!({"key": parts[0], "value": parts[1], "effect": parts[2]})
        })
        .collect();
    let images: Vec<Value> = fields
        .get("image")
        .and_then(Value::as_str)
        .and_then(|image| image.split_once('|'))
        .map(|(name, size)| json!({"names": [name], "sizeBytes": size.parse::<i64>().expect("a size")}))
        .into_iter()
        .collect();
    json!({
        "metadata": {"name": name, "labels": labels},
        "spec": {"taints": taints, "unschedulable": fields.contains_key("cordoned")},
        "status": {"allocatable": allocatable, "images": images, "runtimeHandlers": fields.get("handlers")},
    })
}

/// `pod NAME cpu=1 memory=1Gi labels=a:b select=a:b port=80 on=NODE ns=NAME image=x owner=KIND`,
/// and as JSON `affinity=…`, `tolerations=…`, `spread=…`, `annotations=…`.
fn pod(name: &str, fields: &Map<String, Value>) -> PodInfo {
    let mut requests = json!({});
    for resource in ["cpu", "memory", "ephemeral-storage", "example.com/gpu"] {
        if let Some(amount) = fields.get(resource) {
            requests[resource] = text(amount);
        }
    }
    let ports: Vec<Value> = fields
        .get("port")
        .map(|port| json!({"containerPort": port, "hostPort": port}))
        .into_iter()
        .collect();
    let container = json!({
        "name": "c", "ports": ports, "resources": {"requests": requests}, "image": fields.get("image"),
    });
    let owners: Vec<Value> = fields
        .get("owner")
        .map(|owner| json!({"apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "o", "controller": true}))
        .into_iter()
        .collect();
    let namespace = fields
        .get("ns")
        .and_then(Value::as_str)
        .unwrap_or("default");
    let pod = json!({
        "metadata": {
            "namespace": namespace, "name": name, "uid": name, "labels": map(fields.get("labels")), "ownerReferences": owners,
            "annotations": fields.get("annotations"), "creationTimestamp": "2026-01-01T12:00:00Z",
        },
        "spec": {
            "containers": [container],
            "priority": fields.get("priority"),
            "preemptionPolicy": fields.get("preemption"),
            "nodeName": fields.get("on"),
            "nodeSelector": map(fields.get("select")),
            "affinity": fields.get("affinity"),
            "tolerations": fields.get("tolerations"),
            "topologySpreadConstraints": fields.get("spread"),
        },
    });
    let info = PodInfo::read(&serde_json::from_value(pod).expect("a pod"));
    PodInfo {
        terminating: fields.contains_key("terminating"),
        ..info
    }
}

#[track_caller]
pub(crate) fn check(script: &str, expected: &str) {
    let mut cluster = SchedulerCache::new();
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut budgets = Vec::new();
    let mut log = String::new();
    for line in script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        let words: Vec<&str> = line.split_whitespace().collect();
        let verb = words[0];
        let name = words[1];
        let rest = fields(&words[2..]);
        match verb {
            "node" => {
                let node = serde_json::from_value(node(name, &rest)).expect("a node");
                cluster.set_node(&node);
            }
            "delete-node" => {
                cluster.remove_node(name);
            }
            "namespace" => {
                let labels = serde_json::from_value(map(rest.get("labels"))).expect("labels");
                cluster.set_namespace(name, labels);
            }
            "delete-pod" => {
                cluster.remove_pod(&api_typed::object::ObjectKey::new("default", name));
            }
            "budget" => {
                let budget = json!({
                    "metadata": {"namespace": "default", "name": name},
                    "spec": {"selector": {"matchLabels": map(rest.get("select"))}},
                    "status": {"disruptionsAllowed": rest["allowed"]},
                });
                budgets.push(serde_json::from_value(budget).expect("a budget"));
            }
            "preempt" => {
                let _ = match cluster.preempt(&Arc::new(pod(name, &rest)), &budgets) {
                    Ok(preemption) => {
                        let victims: Vec<&str> = preemption
                            .victims
                            .iter()
                            .map(|pod| &*pod.key.name)
                            .collect();
                        writeln!(log, "{name} preempts {}", victims.join(" "))
                    }
                    Err(reason) => writeln!(log, "{name}: {reason}"),
                };
            }
            "pod" => {
                let info = Arc::new(pod(name, &rest));
                if info.node.is_some() {
                    cluster.set_pod(info);
                    continue;
                }
                let (decision, diagnosis) = cluster.schedule(&info, &mut rng);
                let _ = match decision {
                    ScheduleResult::Bind { node } => {
                        cluster.assume(&info, &node);
                        writeln!(log, "{name} -> {node}")
                    }
                    ScheduleResult::Unschedulable => {
                        writeln!(log, "{name}: {}", diagnosis.message())
                    }
                };
            }
            _ => panic!("unknown line {line}"),
        }
    }
    let expected: Vec<&str> = expected
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    assert_eq!(log.lines().collect::<Vec<_>>(), expected);
}

#[test]
fn no_nodes() {
    check("pod a", "a: no nodes available to schedule pods");
}

#[test]
fn resources() {
    check(
        "node n1 cpu=2 memory=1Gi
         node n2 cpu=1 memory=4Gi pods=1
         pod a cpu=1500m memory=512Mi
         pod b cpu=600m memory=2Gi
         pod c cpu=600m memory=1Gi
         pod d example.com/gpu=1
         delete-pod a
         pod e cpu=2",
        "a -> n1
         b -> n2
         c: 0/2 nodes are available: 1 Insufficient memory, 1 Too many pods, 2 Insufficient cpu.
         d: 0/2 nodes are available: 1 Too many pods, 2 Insufficient example.com/gpu.
         e -> n1",
    );
}

#[test]
fn selects_least_allocated_node() {
    check(
        "node n1
         node n2
         pod x on=n1 cpu=2 memory=2Gi
         pod a cpu=1 memory=1Gi
         pod b cpu=500m memory=500Mi
         node n3
         pod c cpu=500m memory=500Mi",
        "a -> n2
         b -> n2
         c -> n3",
    );
}

#[test]
fn taints_and_cordoned_nodes() {
    check(
        r#"node n1 taint=dedicated:db:NoSchedule
           node n2 cordoned=true
           node n3 taint=slow:yes:PreferNoSchedule
           pod a
           pod b tolerations=[{"key":"dedicated","operator":"Equal","value":"db","effect":"NoSchedule"}]
           delete-node n3
           pod c
           pod d tolerations=[{"key":"dedicated","value":"web"}]
           pod e tolerations=[{"operator":"Exists"}] select=kubernetes.io/hostname:n2"#,
        "a -> n3
         b -> n1
         c: 0/2 nodes are available: 1 node(s) had untolerated taint {dedicated: db}, 1 node(s) were unschedulable.
         d: 0/2 nodes are available: 1 node(s) had untolerated taint {dedicated: db}, 1 node(s) were unschedulable.
         e -> n2",
    );
}

#[test]
fn node_affinity() {
    check(
        r#"node n1 labels=size:3,disk:ssd
           node n2 labels=size:10
           pod a affinity={"nodeAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"size","operator":"Gt","values":["5"]}]}]}}}
           pod b affinity={"nodeAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"size","operator":"Lt","values":["2"]}]},{"matchFields":[{"key":"metadata.name","operator":"In","values":["n1"]}]}]}}}
           pod c select=disk:hdd
           pod d affinity={"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"weight":9,"preference":{"matchExpressions":[{"key":"disk","operator":"DoesNotExist"}]}}]}}
           pod e affinity={"nodeAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{}]}}}
           pod f affinity={"nodeAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":{"nodeSelectorTerms":[{"matchExpressions":[{"key":"size","operator":"NotIn","values":["10"]},{"key":"disk","operator":"Exists"}]}]}}}"#,
        "a -> n2
         b -> n1
         c: 0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.
         d -> n2
         e: 0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.
         f -> n1",
    );
}

#[test]
fn host_ports() {
    check(
        "node n1
         pod a port=80
         pod b port=80
         pod c port=81",
        "a -> n1
         b: 0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.
         c -> n1",
    );
}

const ZONE: &str = r#""topologyKey":"zone""#;
const WEB: &str = r#""labelSelector":{"matchLabels":{"app":"web"}}"#;

#[test]
fn anti_affinity_works_in_both_directions() {
    check(
        &format!(
            r#"node n1 labels=zone:a
               node n2 labels=zone:a
               node n3 labels=zone:b
               pod guard labels=app:guard on=n1 affinity={{"podAntiAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               pod a labels=app:web
               pod b labels=app:web affinity={{"podAntiAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               delete-pod guard
               pod c labels=app:web affinity={{"podAntiAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               pod d labels=app:web
               pod e labels=app:web ns=other"#
        ),
        "a -> n3
         b: 0/3 nodes are available: 1 node(s) didn't match pod anti-affinity rules, 2 node(s) didn't satisfy existing pods anti-affinity rules.
         c -> n1
         d -> n3
         e -> n2",
    );
}

#[test]
fn first_pod_of_group_satisfies_own_affinity() {
    check(
        &format!(
            r#"node n1 labels=zone:a
               node n2 labels=zone:b cpu=1
               node n3
               pod lonely labels=app:other affinity={{"podAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               pod a cpu=2 labels=app:web affinity={{"podAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               pod b cpu=1 labels=app:other affinity={{"podAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB}}}]}}}}
               namespace far labels=team:x
               pod c cpu=1 ns=far affinity={{"podAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB},"namespaces":["default"]}}]}}}}
               pod d ns=far affinity={{"podAffinity":{{"requiredDuringSchedulingIgnoredDuringExecution":[{{{ZONE},{WEB},"namespaceSelector":{{"matchLabels":{{"team":"x"}}}}}}]}}}}"#
        ),
        "lonely: 0/3 nodes are available: 3 node(s) didn't match pod affinity rules.
         a -> n1
         b -> n1
         c -> n1
         d: 0/3 nodes are available: 3 node(s) didn't match pod affinity rules.",
    );
}

#[test]
fn preferred_affinity_works_in_both_directions() {
    check(
        &format!(
            r#"node n1 labels=zone:a
               node n2 labels=zone:b
               pod web labels=app:web on=n2 cpu=500m
               pod a affinity={{"podAffinity":{{"preferredDuringSchedulingIgnoredDuringExecution":[{{"weight":50,"podAffinityTerm":{{{ZONE},{WEB}}}}}]}}}}
               pod isolated on=n1 affinity={{"podAntiAffinity":{{"preferredDuringSchedulingIgnoredDuringExecution":[{{"weight":50,"podAffinityTerm":{{{ZONE},{WEB}}}}}]}}}}
               pod b labels=app:web"#
        ),
        "a -> n2
         b -> n2",
    );
}

#[test]
fn spread_over_zones() {
    let spread = |extra: &str| {
        format!(
            r#"spread=[{{"maxSkew":1,"whenUnsatisfiable":"DoNotSchedule",{ZONE},{WEB}{extra}}}] labels=app:web"#
        )
    };
    check(
        &format!(
            r#"node n1 labels=zone:a
               node n2 labels=zone:b cpu=1
               node n3
               pod a cpu=800m select=zone:a {0}
               pod b cpu=800m {0}
               pod c cpu=800m select=zone:a {0}
               pod d cpu=800m {0}
               pod e cpu=800m select=zone:a {0}
               pod f {1}
               pod g {2}"#,
            spread(""),
            spread(r#","minDomains":3"#),
            spread(r#","matchLabelKeys":["app"]"#),
        ),
        "a -> n1
         b -> n2
         c -> n1
         d: 0/3 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match pod topology spread constraints, 1 node(s) didn't match pod topology spread constraints (missing required label).
         e -> n1
         f: 0/3 nodes are available: 1 node(s) didn't match pod topology spread constraints (missing required label), 2 node(s) didn't match pod topology spread constraints.
         g -> n2",
    );
}

#[test]
fn replacement_goes_to_the_zone_that_its_pod_leaves() {
    let web = format!(
        r#"labels=app:web spread=[{{"maxSkew":1,"whenUnsatisfiable":"DoNotSchedule",{ZONE},{WEB}}}]"#
    );
    // The scores prefer the large node `a`. The pods `x` and `y` leave the node `old`.
    let run = |old: &str, leaving: &str, b: &str, new: &str, expected: &str| {
        let script = format!(
            "node a labels=zone:a cpu=64 memory=128Gi
             node b labels=zone:b {b}
             node old labels=zone:b {old}
             pod v on=a {web}
             pod w on=a {web}
             pod x on=old {web}
             pod y on=old {web}
             pod x on=old {web} {leaving}
             pod y on=old {web} {leaving}
             pod first cpu=1 {web} {new}
             delete-pod x
             pod second cpu=1 {web} {new}"
        );
        check(&script, expected);
    };
    let surge =
        |until| format!(r#"annotations={{"orlop.dev/surge-until":"2026-01-01T{until}:00Z"}}"#);
    let cordoned = "cordoned=true";
    let lost = "taint=node.kubernetes.io/unreachable::NoExecute";
    let replaces = r#"annotations={"orlop.dev/replaces":"x"}"#;
    let same_zone = "first -> b\nsecond -> b";
    let other_zone = "first -> a\nsecond -> b";
    run(cordoned, &surge("12:02"), "", "", same_zone);
    run(lost, "", "", replaces, same_zone);
    run(lost, &surge("12:02"), "", replaces, same_zone);
    // A drain that was cancelled, and a pod that replaces none.
    run(cordoned, &surge("11:59"), "", "", other_zone);
    run(lost, "", "", "", other_zone);
    // Without another node in the zone, the leaving pods count, so that a replacement can start.
    let stuck = "first -> a
        second: 0/3 nodes are available: 1 node(s) didn't match pod topology spread constraints, 2 node(s) were unschedulable.";
    run(cordoned, &surge("12:02"), cordoned, "", stuck);
}

#[test]
fn replacement_goes_to_another_zone_if_its_own_is_full() {
    let web = format!(
        r#"labels=app:web spread=[{{"maxSkew":1,"whenUnsatisfiable":"DoNotSchedule",{ZONE},{WEB}}}]"#
    );
    let surge = r#"annotations={"orlop.dev/surge-until":"2026-01-01T12:02:00Z"}"#;
    let replaces = r#"annotations={"orlop.dev/replaces":"x"}"#;
    let lost = "taint=node.kubernetes.io/unreachable::NoExecute";
    for (old, leaving, new) in [("cordoned=true", surge, ""), (lost, "", replaces)] {
        let script = format!(
            "node old labels=zone:a {old}
             node full labels=zone:a cpu=1
             node b labels=zone:b cpu=4
             pod x on=old {web} {leaving}
             pod y on=b {web}
             pod new cpu=2 {web} {new}"
        );
        check(&script, "new -> b");
    }
}

#[test]
fn preferred_spread_and_node_inclusion_policies() {
    check(
        &format!(
            r#"node n1 labels=zone:a
               node n2 labels=zone:b cpu=2 memory=2Gi
               pod x labels=app:web on=n1
               pod y labels=app:web on=n1
               pod a labels=app:web spread=[{{"maxSkew":1,"whenUnsatisfiable":"ScheduleAnyway",{ZONE},{WEB}}}]
               node n3 labels=zone:c taint=k:v:NoSchedule
               pod b labels=app:web spread=[{{"maxSkew":2,"whenUnsatisfiable":"DoNotSchedule",{ZONE},{WEB}}}] select=kubernetes.io/hostname:n1
               pod c labels=app:web spread=[{{"maxSkew":2,"whenUnsatisfiable":"DoNotSchedule","nodeAffinityPolicy":"Ignore",{ZONE},{WEB}}}] select=kubernetes.io/hostname:n1
               pod d labels=app:web spread=[{{"maxSkew":3,"whenUnsatisfiable":"DoNotSchedule","nodeAffinityPolicy":"Ignore","nodeTaintsPolicy":"Honor",{ZONE},{WEB}}}] select=kubernetes.io/hostname:n1"#
        ),
        "a -> n2
         b -> n1
         c: 0/3 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, 1 node(s) didn't match pod topology spread constraints, 1 node(s) had untolerated taint {k: v}.
         d -> n1",
    );
}

#[test]
fn prefers_node_with_image() {
    check(
        "node n1
         node n2 image=big:latest|900000000
         pod x on=n2 cpu=100m memory=100Mi
         pod a image=big",
        "a -> n2",
    );
}

#[test]
fn readded_node_keeps_its_pods() {
    check(
        "node n1 cpu=1
         pod a on=n1 cpu=800m
         delete-node n1
         pod b cpu=800m
         node n1 cpu=1
         pod c cpu=800m",
        "b: no nodes available to schedule pods
         c: 0/1 nodes are available: 1 Insufficient cpu.",
    );
}

#[test]
fn replica_spread_outweighs_image_locality() {
    check(
        "node n1 image=web:1|900000000
         node n2
         pod a image=web:1 labels=app:web owner=ReplicaSet
         pod b image=web:1 labels=app:web owner=ReplicaSet
         pod c image=web:1 labels=app:other
         pod d image=web:1 labels=app:other",
        "a -> n1
         b -> n2
         c -> n1
         d -> n1",
    );
}

#[test]
fn reasons_say_whether_preemption_can_help() {
    let mut cluster = SchedulerCache::new();
    for (name, cpu) in [("full", "2"), ("small", "1")] {
        let node = node(name, &fields(&[&format!("cpu={cpu}")]));
        cluster.set_node(&serde_json::from_value(node).expect("a node"));
    }
    cluster.set_pod(Arc::new(pod("x", &fields(&["cpu=1", "on=full"]))));
    let (_, diagnosis) = cluster.schedule(
        &pod("a", &fields(&["cpu=2"])),
        &mut ChaCha8Rng::seed_from_u64(1),
    );
    let reasons = diagnosis.reasons.iter().map(|(reason, count)| {
        (
            reason.rule.plugin,
            reason.subject.as_deref(),
            reason.rule.resolved_by_preemption,
            *count,
        )
    });
    assert_eq!(
        reasons.collect::<Vec<_>>(),
        [
            ("NodeResourcesFit", Some("cpu"), false, 1),
            ("NodeResourcesFit", Some("cpu"), true, 1)
        ]
    );
    assert_eq!(
        diagnosis.message(),
        "0/2 nodes are available: 2 Insufficient cpu."
    );
}

#[test]
fn preemption_prefers_low_priorities_and_respects_budgets() {
    check(
        "node n1 cpu=2
         node n2 cpu=2
         pod low cpu=1 priority=1 on=n1 labels=app:db
         pod middle cpu=1 priority=2 on=n1
         pod high cpu=2 priority=3 on=n2
         preempt a cpu=1 priority=1
         preempt a cpu=1 priority=9 preemption=Never
         preempt a cpu=3 priority=9
         preempt a cpu=1 priority=9
         preempt a cpu=2 priority=9
         budget db select=app:db allowed=0
         preempt a cpu=1 priority=9
         preempt a cpu=2 priority=9
         preempt a cpu=1 priority=2",
        "a: No preemption victims found for incoming pod.
         a: not eligible due to preemptionPolicy=Never.
         a: Preemption is not helpful for scheduling.
         a preempts low
         a preempts middle low
         a preempts middle
         a preempts high
         a preempts low",
    );
}

#[test]
fn nominated_node_is_reserved_against_pods_of_lower_priority() {
    check(
        "node n cpu=2
         pod low cpu=1 on=n
         preempt a cpu=2 priority=5
         pod low cpu=1 on=n terminating=true
         preempt a cpu=2 priority=5
         pod b cpu=1 priority=5
         pod c cpu=1 priority=6
         delete-pod low
         preempt a cpu=2 priority=5
         pod b cpu=1 priority=5",
        "a preempts low
         a: waiting for pod default/low to terminate on the nominated node.
         b: 0/1 nodes are available: 1 Insufficient cpu.
         c -> n
         a: No preemption victims found for incoming pod.
         b -> n",
    );
}

/// Script for a cluster in which a decision does not check all nodes.
fn large_cluster(fields: &str) -> String {
    (0..3000)
        .map(|number| format!("node n{number} {fields}\n"))
        .collect()
}

#[test]
fn large_cluster_is_searched_until_a_node_fits() {
    let small_nodes = large_cluster("cpu=1");
    check(
        &format!(
            "node big cpu=12
             {small_nodes}
             pod a cpu=4
             pod b cpu=4
             pod c cpu=4
             pod d cpu=4"
        ),
        "a -> big
         b -> big
         c -> big
         d: 0/3001 nodes are available: 3001 Insufficient cpu.",
    );
}

#[test]
fn large_cluster_is_used_evenly() {
    let mut cluster = SchedulerCache::new();
    for number in 0..3000 {
        cluster.set_node(
            &serde_json::from_value(node(&format!("n{number}"), &Map::new())).expect("a node"),
        );
    }
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut used = std::collections::BTreeSet::new();
    for number in 0..1500 {
        let pod = Arc::new(pod(&format!("p{number}"), &fields(&["cpu=1"])));
        let (ScheduleResult::Bind { node }, diagnosis) = cluster.schedule(&pod, &mut rng) else {
            panic!("pod {number} was not scheduled");
        };
        assert!(
            diagnosis.feasible <= 200,
            "checked {} nodes",
            diagnosis.feasible
        );
        cluster.assume(&pod, &node);
        assert!(used.insert(node), "pod {number} shares a node");
    }
}

#[test]
fn large_cluster_is_sampled_across_its_pools() {
    let pool = |name: &str, count: usize, fields: &str| -> String {
        (0..count)
            .map(|number| format!("node {name}{number} {fields}\n"))
            .collect()
    };
    let mut cluster = SchedulerCache::new();
    for line in [
        pool("spot", 900, "taint=a:b:PreferNoSchedule"),
        pool("n", 110, ""),
    ]
    .concat()
    .lines()
    {
        let words: Vec<&str> = line.split_whitespace().collect();
        cluster.set_node(
            &serde_json::from_value(node(words[1], &fields(&words[2..]))).expect("a node"),
        );
    }
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let pod = pod("p", &Map::new());
    for _ in 0..20 {
        let (result, _) = cluster.schedule(&pod, &mut rng);
        assert!(
            matches!(&result, ScheduleResult::Bind { node } if node.starts_with('n')),
            "{result:?}"
        );
    }
}

#[test]
fn pod_of_a_daemon_set_is_checked_against_its_node_only() {
    let term =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
    let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    check(
        &format!("node a\n node b\n pod p cpu=3 affinity={affinity}\n pod q cpu=3 affinity={affinity}"),
        "p -> b
         q: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match Pod's node affinity/selector.",
    );
    let mut cluster = SchedulerCache::new();
    for name in ["a", "b"] {
        cluster.set_node(&serde_json::from_value(node(name, &Map::new())).expect("a node"));
    }
    let pod = pod("p", &fields(&[&format!("affinity={affinity}")]));
    let (_, diagnosis) = cluster.schedule(&pod, &mut ChaCha8Rng::seed_from_u64(1));
    assert!(diagnosis.reasons.is_empty(), "{diagnosis:?}");
}

#[test]
fn pod_runs_only_on_an_architecture_of_its_images() {
    check(
        r#"node a labels=kubernetes.io/arch:arm64
           pod p annotations={"orlop.dev/architectures":"amd64,arm64"}
           pod q annotations={"orlop.dev/architectures":"amd64"}"#,
        "p -> a\n q: 0/1 nodes are available: 1 node(s) had an architecture that the pod's images lack.",
    );
}
