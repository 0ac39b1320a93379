"""A stand-in for a database: a StatefulSet with one pod, whose volume has the file /data/rows."""

import dataclasses
import re

from lab import manifests
from lab.api import Object
from lab.cluster import Namespace
from lab.commands import CommandError
from lab.manifests import DEFAULT_VOLUME_SIZE
from lab.waiting import wait_until


@dataclasses.dataclass
class Database:
    """A StatefulSet of `start_database`."""

    namespace: Namespace
    name: str = "db"

    @property
    def pod(self) -> str:
        return f"{self.name}-0"

    @property
    def claim(self) -> str:
        return f"data-{self.pod}"

    @property
    def restore_arguments(self) -> list[str]:
        """The arguments that name the claim for `orlop backup restore-data`."""
        return [f"pvc/{self.claim}", "-n", self.namespace.name]

    def shell(self, script: str) -> str:
        """Runs a script in /data, syncs the volume, and returns the output."""
        return self.namespace.exec(self.pod, f"set -e; cd /data\n{script}\nsync -f .").output

    def write(self, rows: str) -> None:
        self.shell(f"echo {rows} >rows")

    def rows(self) -> str | None:
        """Returns the content of /data/rows. None if the pod does not run, or lacks the file."""
        result = self.namespace.exec(self.pod, "cat /data/rows", check=False)
        return result.stdout.strip() if result.ok else None

    def kept_files(self) -> list[str]:
        return kept_files(self.namespace, self.claim)


def start_database(
    namespace: Namespace,
    name: str = "db",
    node: str | None = None,
    rows: str = "orders",
    size: str = DEFAULT_VOLUME_SIZE,
) -> Database:
    """Runs a database, and writes its rows. It starts on `node`, but nothing keeps it there."""
    database = Database(namespace, name)
    namespace.apply(stateful_set(name, node, size))

    actual_node = namespace.wait_until_running(database.pod)["spec"]["nodeName"]
    if node and actual_node != node:
        raise RuntimeError(f"{database.pod} runs on {actual_node} instead of {node}")

    database.write(rows)
    return database


def stateful_set(
    name: str = "db", node: str | None = None, size: str = DEFAULT_VOLUME_SIZE
) -> Object:
    """Returns the manifest of a database whose pod prefers `node`."""
    container = {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    pod = manifests.pod_spec(manifests.SLEEP, container)
    if node:
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
        term = {"weight": 100, "preference": {"matchExpressions": [on_node]}}
        pod["affinity"] = {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}
        }

    spec = {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": pod},
        "volumeClaimTemplates": [manifests.claim("data", size)],
    }
    return manifests.manifest("apps/v1", "StatefulSet", name, spec)


def kept_files(namespace: Namespace, claim: str) -> list[str]:
    """Returns the numbers of the files that restores and failovers have kept, the oldest first."""
    listing = namespace.orlop("volume", "recover", claim, check=False)
    if not listing.ok and "no node has a replaced file" not in listing.output:
        raise CommandError(listing)
    return re.findall(r"(?m)^(\d+) .*until it is deleted", listing.stdout)


def delete_with_volumes(namespace: Namespace, wait_for_namespace: bool = True) -> None:
    """Deletes the only namespace that has volumes, and waits until the volumes are gone."""
    namespace.kubectl("delete", "namespace", namespace.name, f"--wait={wait_for_namespace}")
    wait_until(lambda: not namespace.api.items("/api/v1/persistentvolumes"), "no volume is left")
