"""Deployments with one pod, which mounts each of its claims at /CLAIM."""

from collections.abc import Sequence
from typing import Any

from lab import manifests
from lab.api import Object
from lab.cluster import Cluster, Namespace
from lab.waiting import wait_until
from trials.replicas.claims import REPLICATED, Claim

# The process of an idle workload. No other process of a host has this command line.
IDLE_COMMAND = "/bin/sleep 86399"


class Workload:
    """A Deployment. `write` and `contents` use its claim of the same name."""

    def __init__(self, namespace: Namespace, name: str = "data") -> None:
        self.namespace = namespace
        self.name = name
        self.claim = Claim(namespace, name)

    def running_pod(self, node: str | None = None) -> str | None:
        """Returns the name of the pod if it runs: on `node`, or by default on any node."""
        for pod in self.namespace.pods(f"app={self.name}"):
            if pod["status"].get("phase") == "Running" and node in (None, pod["spec"]["nodeName"]):
                return pod["metadata"]["name"]
        return None

    def wait_for_pod(self, node: str | None = None) -> str:
        what = f"a pod of {self.name} runs on {node or 'any node'}"
        return wait_until(lambda: self.running_pod(node), what, 120, details=self.describe)

    def describe(self) -> str:
        """Returns the status and the events of the pods, for the message of a failure."""
        return self.namespace.describe(f"--selector=app={self.name}")

    def shell(self, script: str) -> str:
        """Runs a script as soon as the pod runs, and returns its standard output."""
        return self.namespace.exec(self.wait_for_pod(), f"set -e; {script}").stdout.strip()

    def write(self, row: str, mebibytes: int = 0) -> None:
        """Runs `write_script` on the volume."""
        self.shell(write_script(f"/{self.name}", row, mebibytes))

    def contents(self) -> tuple[str, str]:
        """Returns the last row that was written, and the checksum of all random data."""
        row, checksum = self.shell(f"cd /{self.name}; cat row; md5sum <bulk").splitlines()
        return row, checksum

    def assert_moves_intact(self, node: str) -> None:
        """Writes a row, moves the claim, and asserts that the pod runs there with all its data."""
        self.write(f"to-{node}")
        before = self.contents()

        self.namespace.orlop("volume", "move", self.name, "--to-node", node)
        assert self.running_pod(node), self.describe()
        assert self.contents() == before


def write_script(directory: str, row: str, mebibytes: int = 0) -> str:
    """Returns a script that appends random data to the file `bulk`, and then replaces `row`."""
    return f"""
        head -c {mebibytes << 20} /dev/urandom >>{directory}/bulk
        dd if=/dev/null of={directory}/bulk conv=notrunc,fsync
        echo {row} | dd of={directory}/row conv=fsync
    """


def deployment_with_claims(
    name: str,
    claims: Sequence[str],
    script: str = f"exec {IDLE_COMMAND}",
    container: Object | None = None,
    **pod_fields: Any,
) -> Object:
    mounts = [{"name": claim, "mountPath": f"/{claim}"} for claim in claims]
    volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    container = {"volumeMounts": mounts, **(container or {})}
    pod = manifests.pod_spec(script, container, volumes=volumes, **pod_fields)
    return manifests.deployment(name, pod, strategy={"type": "Recreate"})


def cordon(cluster: Cluster, node: str) -> None:
    cluster.api.patch(f"/api/v1/nodes/{node}", {"spec": {"unschedulable": True}})


def uncordon(cluster: Cluster, node: str) -> None:
    cluster.api.patch(f"/api/v1/nodes/{node}", {"spec": {"unschedulable": False}})


def start_on(namespace: Namespace, node: str, name: str, *objects: Object) -> Workload:
    """Applies objects so that the Deployment `name` starts on `node`. Nothing keeps it there."""
    others = [
        other["metadata"]["name"]
        for other in namespace.api.items("/api/v1/nodes")
        if other["metadata"]["name"] != node and not other["spec"].get("unschedulable")
    ]
    for other in others:
        cordon(namespace.cluster, other)

    namespace.apply(manifests.object_list(*objects))
    workload = Workload(namespace, name)
    workload.wait_for_pod(node)

    for other in others:
        uncordon(namespace.cluster, other)
    return workload


def start_workload(
    namespace: Namespace,
    node: str,
    name: str = "data",
    annotations: Object = REPLICATED,
    size: str = manifests.DEFAULT_VOLUME_SIZE,
    **options: Any,
) -> Workload:
    """Starts a workload with a claim of the same name. `options`: see `deployment_with_claims`."""
    claim = manifests.claim(name, size, annotations)
    return start_on(namespace, node, name, claim, deployment_with_claims(name, [name], **options))
