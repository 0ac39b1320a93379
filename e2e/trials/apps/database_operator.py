"""A stand-in for a database operator.

Like CloudNativePG, it gives each custom resource claims and pods that the resource owns. The
database `db` has the pod and the claim `db-1`, and its data is the file /data/rows.

Example:
    with DatabaseOperator(app.namespace) as operator:
        app.write("db.yaml", operator.database())
        app.deploy()
        operator.write_rows("orders")
"""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Self

from lab.api import MERGE_PATCH, Object, condition
from lab.cluster import Namespace
from lab.images import BOX
from lab.waiting import wait_until

CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
SLEEP = "exec sleep infinity"
RECONCILE_SECONDS = 1


def web_manifest(script: str = SLEEP, claim: str | None = None) -> str:
    """Returns the Deployment `web`, which runs a script and mounts `claim` at /data."""
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": _pod_spec(script, claim)}
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    }
    return json.dumps(deployment)


def claim_manifest(name: str, **metadata: object) -> str:
    """Returns a claim with the default size of a Compose volume."""
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, **metadata},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }
    return json.dumps(claim)


def _pod_spec(script: str, claim: str | None) -> Object:
    container: Object = {"name": "main", "image": BOX, "command": ["sh", "-c", script]}
    spec: Object = {"terminationGracePeriodSeconds": 1, "containers": [container]}
    if claim:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        spec["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]
    return spec


class DatabaseOperator:
    """Defines the kind Database, and reconciles it in one namespace while a `with` block runs."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.api = namespace.api
        self.group = f"{namespace.name}.example.com"
        # The API path of the custom resources.
        self.databases = namespace.path("databases", f"{self.group}/v1")
        self._crd_name = f"databases.{self.group}"
        self._stopped = threading.Event()

    def __enter__(self) -> Self:
        self._define_kind()
        self._running = ThreadPoolExecutor(1).submit(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        try:
            self._running.result()
        finally:
            self.api.delete(f"{CRDS}/{self._crd_name}")

    def database(self, name: str = "db", script: str = SLEEP, instances: int = 1) -> str:
        """Returns the manifest of a database. Its pods are ready while the script runs `sleep`."""
        database = {
            "apiVersion": f"{self.group}/v1",
            "kind": "Database",
            "metadata": {"name": name},
            "spec": {"script": script, "instances": instances},
        }
        return json.dumps(database)

    def write_rows(self, rows: str, instance: str = "db-1") -> None:
        """Replaces the data of an instance, as soon as its pod runs."""
        self.namespace.wait_until_running(instance)
        self.namespace.exec(instance, f"echo {rows} > /data/rows && sync -f /data")

    def read_rows(self, instance: str = "db-1") -> str:
        """Returns the data of an instance, as soon as its pod runs."""
        self.namespace.wait_until_running(instance)
        return self.namespace.exec(instance, "cat /data/rows").stdout.strip()

    def is_ready(self, instance: str = "db-1") -> bool:
        """Returns whether the pod of an instance exists and is ready."""
        return condition(self.api.find(self.namespace.path(f"pods/{instance}")), "Ready") == "True"

    def _define_kind(self) -> None:
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {
            "name": "v1",
            "served": True,
            "storage": True,
            "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema},
        }
        spec = {
            "group": self.group,
            "scope": "Namespaced",
            "names": {"kind": "Database", "plural": "databases"},
            "versions": [version],
        }
        self.api.create(CRDS, {"metadata": {"name": self._crd_name}, "spec": spec})
        wait_until(lambda: self.api.find(self.databases), "the kind Database is served")

    def _run(self) -> None:
        while not self._stopped.wait(RECONCILE_SECONDS):
            for database in self.api.items(self.databases):
                if "deletionTimestamp" not in database["metadata"]:
                    self._reconcile(database)

    def _reconcile(self, database: Object) -> None:
        """Makes one round of writes. The next round repeats a write that was refused."""
        name = database["metadata"]["name"]
        instances = [f"{name}-{index + 1}" for index in range(database["spec"]["instances"])]
        readiness = [self._reconcile_instance(database, instance) for instance in instances]

        status = {"conditions": [{"type": "Ready", "status": str(all(readiness))}]}
        path = f"{self.databases}/{name}/status"
        self.api.request("PATCH", path, {"status": status}, MERGE_PATCH)

    def _reconcile_instance(self, database: Object, instance: str) -> bool:
        """Returns whether the instance is ready, and runs the current script."""
        path = self.namespace.path(f"pods/{instance}")
        pod = self.api.find(path)
        if pod is None:
            self._create_instance(database, instance)
            return False

        if pod["spec"]["containers"][0]["command"][-1] != database["spec"]["script"]:
            self.api.request("DELETE", path)
            return False

        return condition(pod, "Ready") == "True"

    def _create_instance(self, database: Object, instance: str) -> None:
        owner = {
            "apiVersion": database["apiVersion"],
            "kind": database["kind"],
            "name": database["metadata"]["name"],
            "uid": database["metadata"]["uid"],
            "controller": True,
        }
        claim = claim_manifest(instance, ownerReferences=[owner])
        self.api.request("POST", self.namespace.path("persistentvolumeclaims"), claim)

        spec = _pod_spec(database["spec"]["script"], instance)
        probe = {"exec": {"command": ["pidof", "sleep"]}, "periodSeconds": 3}
        spec["containers"][0]["readinessProbe"] = probe
        labels = {"database": owner["name"]}
        metadata = {"name": instance, "labels": labels, "ownerReferences": [owner]}
        self.api.request("POST", self.namespace.path("pods"), {"metadata": metadata, "spec": spec})
