//! Annotations that give a pod and its claim Docker's behaviour.

use anyhow::{Result, ensure};
use e2e::image::TOOL;
use e2e::wait::eventually;
use serde_json::json;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[("pod_gets_options_of_docker", options)];

fn options(ctx: &TestContext) -> Result<()> {
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "annotations": {"orlop.dev/auto-expand": "true"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
    });
    ctx.kubectl.apply(&claim.to_string())?;
    ctx.kubectl
        .ok(&["create", "service", "clusterip", "peer", "--tcp=80"])?;
    let options = json!({"main": {
        "user": "app", "init": true, "ulimits": {"nofile": {"soft": 321, "hard": 321}},
        "seed": {"/copy": {"path": "/etc"}},
    }});
    let annotations =
        json!({"orlop.dev/container-options": options.to_string(), "orlop.dev/docker-dns": "true"});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "main", "annotations": annotations},
        "spec": {
            "dnsPolicy": "None", "dnsConfig": {"nameservers": ["127.0.0.11"]},
            "securityContext": {"runAsNonRoot": true},
            "containers": [{
                "name": "main", "image": TOOL, "args": ["fill", "/data/file", "45", ",", "sleep", "600"],
                "volumeMounts": [{"name": "copy", "mountPath": "/copy"}, {"name": "data", "mountPath": "/data"}],
            }],
            "volumes": [
                {"name": "copy", "emptyDir": {}}, {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            ],
        },
    });
    ctx.kubectl.apply(&pod.to_string())?;
    ctx.kubectl
        .until("pod/main", "{.status.phase}", "Running")?;

    let tool = |words: &[&str]| {
        ctx.kubectl
            .ok(&[&["exec", "main", "--", "/tool"], words].concat())
    };
    let shown = tool(&["cat", "/proc/1/status", "/proc/1/limits", "/copy/passwd"])?;
    for part in ["orlop-init", "Uid:\t1000", " 321 ", "app:x:1000"] {
        ensure!(shown.contains(part), "no {part:?} in {shown}");
    }
    let address = ctx.kubectl.path("service/peer", "{.spec.clusterIP}")?;
    let resolved = eventually("127.0.0.11 resolves a short name", || {
        tool(&["resolve", "peer"])
    })?;
    ensure!(resolved.trim() == address, "{resolved}");
    ctx.kubectl
        .until("pvc/data", "{.spec.resources.requests.storage}", "128Mi")?;
    ctx.kubectl
        .ok(&["delete", "pod/main", "pvc/data"])
        .map(drop)
}
