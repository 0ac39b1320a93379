"""The claims of a StatefulSet are in no manifest.

A chart that changes its kind of workload silently gets other claims
(dirsigler/uptime-kuma-helm#227). A chart that changes volumeClaimTemplates fails in the middle of
the upgrade (apache/pinot#6780).
"""

import json

from lab.app import App
from trials.apps.releases import app_spec
from trials.apps.services import replica_outputs

MANIFEST = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: %(name)s}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: %(name)s}}
  template:
    metadata: {labels: {app: %(name)s}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: db
        image: cluster.local/%(namespace)s/box:1
        command: [sleep, "1000"]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: %(size)s}}}
"""


def write_manifest(app: App, name: str = "db", size: str = "1Gi") -> None:
    app.write("app.yaml", MANIFEST % {"name": name, "size": size, "namespace": app.name})


def test_manifest_claim_templates(app: App) -> None:
    """A rename is data loss. A larger template works, or is refused before anything changes."""
    deploy = app.deploy.bind("-n", app.name)
    write_manifest(app)
    deploy("--wait=ready")
    for pod in "db-0", "db-1":
        app.namespace.exec(pod, f"echo {pod} >/data/rows")
    deployed = app_spec(app)

    write_manifest(app, name="store")
    plan = deploy("--dry-run", "-o", "json").json()
    assert "data-db" in json.dumps(plan["dataLoss"])
    assert deploy("--wait=none", check=False).status == 1
    assert app_spec(app) == deployed

    write_manifest(app, size="2Gi")
    if not deploy("--wait=ready", check=False).ok:
        assert app_spec(app) == deployed
    assert replica_outputs(app, "db", "cat /data/rows") == ["db-0", "db-1"]
