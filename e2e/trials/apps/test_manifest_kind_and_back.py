"""A Deployment with a claim and without a strategy becomes a StatefulSet, and a Deployment again.

Charts are advised to make this change (helm/charts#1863). In stategraph/stategraph#526, an upgrade
ran two PostgreSQL pods on one such claim.
"""

from lab.app import App
from lab.traffic import Response
from lab.waiting import assert_becomes
from trials.apps.load import page_views
from trials.apps.programs import server_image
from trials.apps.releases import rollout

MANIFESTS = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: %(kind)s
metadata: {name: web}
spec:
  %(service_name)s
  replicas: 1
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: cluster.local/%(namespace)s/server:1
        env: [{name: RELEASE, value: "%(release)d"}]
        readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 8000}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
  - host: %(host)s
    http:
      paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8000}}}}]
"""


def deploy_release(app: App, release: int, kind: str) -> None:
    values = {
        "kind": kind,
        "service_name": "serviceName: web" if kind == "StatefulSet" else "",
        "namespace": app.name,
        "release": release,
        "host": app.host,
    }
    app.write("app.yaml", MANIFESTS % values)
    app.deploy("-n", app.name, "--wait=ready")


def test_manifest_kind_and_back(app: App) -> None:
    """An update, the change of the kind and its undo never run two writers, and fail no request."""
    app.load_image(server_image())
    deploy_release(app, 1, "Deployment")

    with page_views(app) as load:
        deploy_release(app, 2, "Deployment")
        deploy_release(app, 3, "StatefulSet")
        assert_becomes(app.get, Response(200, "3"), 5)

        # Manifests are observed for a minute, so there is no successful revision to return to.
        rollout(app, "undo", "--to-revision=1")
        assert_becomes(app.get, Response(200, "1"), 15)

    [pod] = app.pod_names("web")
    journal = app.namespace.exec(pod, "cat /data/journal").stdout.split()
    assert journal == ["start", "stop"] * 3 + ["start"]
    assert load.failures == {}
