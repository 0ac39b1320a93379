use api_typed::object::ObjectKey;
use client::core::object::ObjectRef;
use serde_json::json;

use super::*;
use crate::discovery::ApiResource;

fn check(group: &str, kind: &str, value: Value, related: RelatedObjects, expected: &str) {
    assert_eq!(described(group, kind, value, related), expected);
}

fn described(group: &str, kind: &str, value: Value, related: RelatedObjects) -> String {
    let resource = RestMapping::new(
        group,
        if group == "autoscaling" { "v2" } else { "v1" },
        kind,
        kind.to_lowercase(),
        true,
    );
    let api = ApiResource {
        resource: resource.clone(),
        singular: String::new(),
        short_names: Vec::new(),
        categories: Vec::new(),
        verbs: Vec::new(),
        preferred: true,
    };
    let target = ObjectRef {
        resource,
        key: ObjectKey::new("default", "web"),
    };
    let now = "2026-11-21T10:00:00Z".parse().expect("a time");
    let text = describe(&ResourceInfo { api, target, value }, &related, now);
    tabwriter::align(&text, tabwriter::DESCRIPTION)
}

#[test]
fn pod() {
    let value = json!({
        "metadata": {"name": "web", "namespace": "default", "labels": {"app": "web", "x": "y"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "web-1", "controller": true}]},
        "spec": {"serviceAccountName": "default", "nodeName": "node-1",
            "containers": [{"name": "c", "image": "web:1", "ports": [{"containerPort": 80, "protocol": "TCP"}],
                "command": ["sleep", "1"], "resources": {"requests": {"cpu": "100m"}},
                "env": [{"name": "A", "value": "1"}],
                "volumeMounts": [{"name": "v", "mountPath": "/data", "readOnly": true}]}],
            "volumes": [{"name": "v", "emptyDir": {}}],
            "tolerations": [{"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]},
        "status": {"phase": "Running", "hostIP": "10.0.0.1", "podIP": "10.1.0.1", "podIPs": [{"ip": "10.1.0.1"}], "qosClass": "Burstable",
            "startTime": "2026-11-21T09:00:00Z",
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "c", "containerID": "orlop://1", "imageID": "sha256:1", "ready": true, "restartCount": 2,
                "state": {"running": {"startedAt": "2026-11-21T09:00:01Z"}},
                "lastState": {"terminated": {"reason": "Error", "exitCode": 1, "startedAt": "2026-11-21T09:00:00Z", "finishedAt": "2026-11-21T09:00:01Z"}}}]},
    });
    let events = vec![
        json!({"type": "Normal", "reason": "Scheduled", "message": "Successfully assigned", "source": {"component": "default-scheduler"},
        "firstTimestamp": "2026-11-21T09:58:00Z", "lastTimestamp": "2026-11-21T09:59:50Z", "count": 3}),
    ];
    let related = RelatedObjects {
        events: Some(events),
        ..RelatedObjects::default()
    };
    check(
        "",
        "Pod",
        value,
        related,
        "Name:             web
Namespace:        default
Priority:         0
Service Account:  default
Node:             node-1/10.0.0.1
Start Time:       Sat, 21 Nov 2026 09:00:00 +0000
Labels:           app=web
                  x=y
Annotations:      <none>
Status:           Running
IP:               10.1.0.1
IPs:
  IP:           10.1.0.1
Controlled By:  ReplicaSet/web-1
Containers:
  c:
    Container ID:  orlop://1
    Image:         web:1
    Image ID:      sha256:1
    Port:          80/TCP
    Host Port:     0/TCP
    Command:
      sleep
      1
    State:          Running
      Started:      Sat, 21 Nov 2026 09:00:01 +0000
    Last State:     Terminated
      Reason:       Error
      Exit Code:    1
      Started:      Sat, 21 Nov 2026 09:00:00 +0000
      Finished:     Sat, 21 Nov 2026 09:00:01 +0000
    Ready:          True
    Restart Count:  2
    Requests:
      cpu:  100m
    Environment:
      A:  1
    Mounts:
      /data from v (ro)
Conditions:
  Type    Status
  Ready   True 
Volumes:
  v:
    Type:        EmptyDir (a temporary directory that shares a pod's lifetime)
    Medium:      
    SizeLimit:   <unset>
QoS Class:       Burstable
Node-Selectors:  <none>
Tolerations:     node.kubernetes.io/not-ready:NoExecute op=Exists for 300s
Events:
  Type    Reason     Age               From               Message
  ----    ------     ----              ----               -------
  Normal  Scheduled  10s (x3 over 2m)  default-scheduler  Successfully assigned
",
    );
}

#[test]
fn custom_resource() {
    check(
        "example.com",
        "Widget",
        json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w", "uid": "u"}, "spec": {"maxSize": 3, "parts": [{"name": "a"}, "b"]}}),
        RelatedObjects {
            events: Some(Vec::new()),
            ..RelatedObjects::default()
        },
        "Name:         w
Namespace:    
Labels:       <none>
Annotations:  <none>
API Version:  example.com/v1
Kind:         Widget
Metadata:
  UID:  u
Spec:
  Max Size:  3
  Parts:
    Name:  a
    b
Events:  <none>
",
    );
}

#[test]
fn claim_names_the_pods_that_use_it() {
    let value = json!({
        "metadata": {"name": "data", "namespace": "default", "finalizers": ["kubernetes.io/pvc-protection"]},
        "spec": {"storageClassName": "local", "volumeName": "v", "volumeMode": "Filesystem"},
        "status": {"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}},
    });
    let pod = |name: &str| json!({"metadata": {"name": name}, "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": name}}]}});
    let related = RelatedObjects {
        objects: vec![pod("data"), pod("other")],
        ..RelatedObjects::default()
    };
    let expected = "\
Name:          data
Namespace:     default
StorageClass:  local
Status:        Bound
Volume:        v
Labels:        <none>
Annotations:   <none>
Finalizers:    [kubernetes.io/pvc-protection]
Capacity:      1Gi
Access Modes:  RWO
VolumeMode:    Filesystem
Used By:       data
";
    check("", "PersistentVolumeClaim", value, related, expected);
}

#[test]
fn kinds_have_their_own_views() {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let metric = json!({"resource": {"name": "cpu", "target": {"averageUtilization": 70}}});
    let peer = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"a": "b"}}});
    for (group, kind, spec, expected) in [
        (
            "networking.k8s.io",
            "Ingress",
            json!({"defaultBackend": backend}),
            "web:80 (<error: service not found>)",
        ),
        (
            "networking.k8s.io",
            "NetworkPolicy",
            json!({"policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]}),
            "From: pods a=b in namespaces <all> Not affecting egress",
        ),
        (
            "autoscaling",
            "HorizontalPodAutoscaler",
            json!({"metrics": [metric]}),
            "cpu on pods: <unknown> / 70%",
        ),
        (
            "",
            "ResourceQuota",
            json!({"hard": {"pods": "5"}}),
            "pods <unknown> 5",
        ),
        (
            "",
            "LimitRange",
            json!({"limits": [{"type": "Pod", "max": {"cpu": "1"}}]}),
            "Pod cpu - 1 - - -",
        ),
        (
            "",
            "ReplicationController",
            json!({"selector": {"a": "b"}}),
            "Selector: a=b",
        ),
        (
            "policy",
            "PodDisruptionBudget",
            json!({"minAvailable": 1}),
            "Min available: 1 Selector: <unset>",
        ),
        (
            "certificates.k8s.io",
            "CertificateSigningRequest",
            json!({"username": "\u{1b}[2J"}),
            "User: ^[[2J",
        ),
        (
            "resource.k8s.io",
            "ResourceClaim",
            json!({}),
            "Status: Pending",
        ),
    ] {
        let text = described(
            group,
            kind,
            json!({"kind": kind, "spec": spec}),
            RelatedObjects::default(),
        );
        assert!(
            text.split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .contains(expected),
            "{text}"
        );
    }
}
