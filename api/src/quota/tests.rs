//! Tests of quota usage and scopes.

use serde_json::json;

use super::*;

const PODS: QuotaResource<'static> = QuotaResource {
    group: "",
    plural: "pods",
};

fn format_usage(resource: QuotaResource<'_>, object: &Value) -> String {
    let now = "2026-01-01T00:01:00Z".parse().expect("time");
    format_list(
        &resource
            .usage(object, now)
            .into_iter()
            .filter(|(_, amount)| !amount.is_zero())
            .collect(),
    )
}

#[test]
fn pod_usage_is_sum_of_containers() {
    let pod = json!({"spec": {
        "overhead": {"cpu": "10m", "memory": "1Mi"},
        "initContainers": [
            {"name": "proxy", "restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
            {"name": "setup", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}}],
        "containers": [
            {"name": "a", "resources": {"requests": {"cpu": "250m", "example.com/gpu": "1"}, "limits": {"memory": "1Gi"}}},
            {"name": "b", "resources": {"requests": {"cpu": "250m", "hugepages-2Mi": "4Mi"}}}]}});
    assert_eq!(
        format_usage(PODS, &pod),
        "count/pods=1,cpu=1110m,hugepages-2Mi=4Mi,limits.cpu=2010m,limits.memory=1025Mi,memory=1Mi,pods=1,\
         requests.cpu=1110m,requests.example.com/gpu=1,requests.hugepages-2Mi=4Mi,requests.memory=1Mi"
    );
}

#[test]
fn finished_pod_counts_only_as_object() {
    let failed = json!({"status": {"phase": "Failed"}, "spec": {"containers": [{"name": "a"}]}});
    assert_eq!(format_usage(PODS, &failed), "count/pods=1");
    let deleted = |seconds: i64| json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": seconds}});
    assert_eq!(format_usage(PODS, &deleted(30)), "count/pods=1");
    assert_eq!(format_usage(PODS, &deleted(90)), "count/pods=1,pods=1");
}

#[test]
fn services_and_claims_have_extra_usage() {
    let service = |spec: Value| {
        format_usage(
            QuotaResource {
                group: "",
                plural: "services",
            },
            &json!({"spec": spec}),
        )
    };
    assert_eq!(
        service(json!({"type": "LoadBalancer", "ports": [{}, {}]})),
        "count/services=1,services=1,services.loadbalancers=1,services.nodeports=2"
    );
    assert_eq!(
        service(
            json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"nodePort": 30000}, {}]})
        ),
        "count/services=1,services=1,services.loadbalancers=1,services.nodeports=1"
    );
    let claim = json!({"spec": {"storageClassName": "gold", "resources": {"requests": {"storage": "1.5"}}}});
    assert_eq!(
        format_usage(
            QuotaResource {
                group: "",
                plural: "persistentvolumeclaims"
            },
            &claim
        ),
        "count/persistentvolumeclaims=1,gold.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
         gold.storageclass.storage.k8s.io/requests.storage=2,persistentvolumeclaims=1,requests.storage=2"
    );
    assert_eq!(
        format_usage(
            QuotaResource {
                group: "apps",
                plural: "deployments"
            },
            &json!({})
        ),
        "count/deployments.apps=1"
    );
}

#[test]
fn counts_only_matching_resources() {
    let check = |group, plural, name: &str| QuotaResource { group, plural }.counts_as(name);
    assert!(check("", "pods", "requests.example.com/gpu"));
    assert!(!check("", "pods", "requests.storage"));
    assert!(!check("", "pods", "services"));
    assert!(check("apps", "deployments", "count/deployments.apps"));
    assert!(!check(
        "extensions",
        "deployments",
        "count/deployments.apps"
    ));
    assert!(check("", "secrets", "secrets"));
    assert!(!check("example.com", "secrets", "secrets"));
    assert!(check(
        "",
        "persistentvolumeclaims",
        "gold.storageclass.storage.k8s.io/requests.storage"
    ));
}

/// Whether a pod quota with the spec `quota` counts a pod with the spec `pod`.
fn covers(quota: Value, pod: Value) -> bool {
    Quota::of(&json!({"spec": quota, "status": {"hard": {"pods": "1"}}}))
        .covers(PODS, &json!({"spec": pod}))
}

#[test]
fn scopes_select_pods() {
    let scope = |name: &str, operator: &str, values: &[&str]| {
        json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": name, "operator": operator, "values": values}]}})
    };
    let deadline = || json!({"activeDeadlineSeconds": 5});
    assert!(covers(json!({"scopes": ["Terminating"]}), deadline()));
    assert!(!covers(json!({"scopes": ["NotTerminating"]}), deadline()));
    assert!(covers(
        json!({"scopes": ["BestEffort", "NotTerminating"]}),
        json!({"containers": [{"name": "a"}]})
    ));
    let class = || json!({"priorityClassName": "high"});
    assert!(covers(scope("PriorityClass", "In", &["high"]), class()));
    assert!(!covers(scope("PriorityClass", "NotIn", &["high"]), class()));
    assert!(covers(
        scope("PriorityClass", "NotIn", &["high"]),
        json!({})
    ));
    assert!(!covers(scope("PriorityClass", "Exists", &[]), json!({})));
    assert!(covers(
        scope("PriorityClass", "DoesNotExist", &[]),
        json!({})
    ));
    let affinity = json!({"affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "podAffinityTerm": {"namespaceSelector": {}, "topologyKey": "zone"}}]}}});
    assert!(covers(
        json!({"scopes": ["CrossNamespacePodAffinity"]}),
        affinity
    ));
    assert!(!covers(
        json!({"scopes": ["CrossNamespacePodAffinity"]}),
        json!({})
    ));
}

#[test]
fn containers_must_specify_limited_resources() {
    let pod = json!({"spec": {"containers": [
        {"name": "b", "resources": {"limits": {"cpu": "1"}}}, {"name": "a"}]}});
    let limited = ["limits.cpu", "memory", "requests.ephemeral-storage"];
    assert_eq!(
        missing_requests(&pod, limited.into_iter()).as_deref(),
        Some("must specify limits.cpu for: a; memory for: a,b")
    );
    assert_eq!(missing_requests(&pod, ["pods"].into_iter()), None);
}

#[test]
fn claim_counts_as_extended_resources_except_for_what_its_pod_is_charged() {
    let requests = json!({"d.io/gpu": "2", "deviceclass.resource.kubernetes.io/gpu": "1"});
    let pod = json!({
        "metadata": {"uid": "u"},
        "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]},
        "status": {"extendedResourceClaimStatus": {"resourceClaimName": "own"}},
    });
    let class = json!({"spec": {"extendedResourceName": "d.io/gpu"}});
    for (name, explicit, implicit) in [("own", 1, 2), ("forged", 3, 3)] {
        let claim = json!({
            "metadata": {"name": name, "ownerReferences": [{"name": "p", "uid": "u", "controller": true}]},
            "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 3}}]}},
        });
        let resource = QuotaResource {
            group: "resource.k8s.io",
            plural: "resourceclaims",
        };
        let now = Timestamp::UNIX_EPOCH;
        let mut usage = resource.usage(&claim, now);
        add_extended_resources(
            &claim,
            &|_| class.clone(),
            &|_| pod.clone(),
            now,
            &mut usage,
        );
        assert_eq!(usage["requests.d.io/gpu"].value(), explicit, "{name}");
        assert_eq!(
            usage["requests.deviceclass.resource.kubernetes.io/gpu"].value(),
            implicit,
            "{name}"
        );
    }
}
