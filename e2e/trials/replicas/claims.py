"""Replicated claims: the state of their replication, and what `orlop status` says about them."""

import dataclasses
import json
from typing import NamedTuple

from lab.api import Object
from lab.cluster import Cluster, Namespace
from lab.waiting import wait_until

# Annotations of a claim.
REPLICATED = {"orlop.dev/replicate": "true"}
AUTOMATIC_FAILOVER = {"orlop.dev/failover": "automatic"}


class Roles(NamedTuple):
    """Names of the two nodes that hold a volume."""

    primary: str
    replica: str


class Replication(NamedTuple):
    """The controller's record of a volume, and the reports of its nodes. Each may be empty."""

    record: Object
    sender: Object
    receiver: Object


@dataclasses.dataclass
class Claim:
    """A bound PersistentVolumeClaim."""

    namespace: Namespace
    name: str = "data"

    def volume_name(self) -> str:
        return self.namespace.volume_name(self.name)

    def replication(self) -> Replication:
        volume = self.volume_name()
        record = self._annotation(f"persistentvolumes/{volume}", "local.orlop.dev/replication")

        def report(role: str) -> Object:
            if role not in record:
                return {}
            return self._annotation(f"nodes/{record[role]}", f"report.local.orlop.dev/{volume}")

        return Replication(record, report("primary"), report("replica"))

    def wait_until_protected(
        self, standby: bool = False, replica: str | None = None, timeout: float = 120
    ) -> Roles:
        """Waits for a current replica. A standby is a replica that would take over by itself.

        This reads annotations, because `orlop status` is too costly to poll under load.
        """

        def roles() -> Roles | None:
            record, sender, receiver = self.replication()
            has_same_epoch = sender.get("epoch") == receiver.get("epoch") == record.get("epoch")
            if "takeover" in record or not has_same_epoch:
                return None
            if not sender.get("isCurrent") or receiver.get("file") != "Replica":
                return None
            if standby and not record.get("isStandby"):
                return None
            if replica and record["replica"] != replica:
                return None
            return Roles(record["primary"], record["replica"])

        wanted = "standby" if standby else "current replica"
        what = f"{self.name} has a {wanted} on {replica or 'any node'}"
        return wait_until(roles, what, timeout, details=self.describe)

    def events(self, reason: str) -> list[str]:
        """Returns the messages of the claim's events that have this reason."""
        return [event["message"] for event in self._events() if event["reason"] == reason]

    def status(self) -> Object:
        """Returns what `orlop status` shows about the replica. Empty if it shows no replica."""
        section = self.namespace.cluster.status()["sections"].get("replicas", {})
        for volume in section.get("volumes", []):
            if (volume["namespace"], volume["name"]) == (self.namespace.name, self.name):
                return volume
        return {}

    def describe(self) -> str:
        """Returns the replication's state and the last warning, for the message of a failure."""
        warnings = [event["message"] for event in self._events() if event["type"] == "Warning"]
        return f"{self.replication()} {warnings[-1:]}"

    def _events(self) -> list[Object]:
        path = self.namespace.path(f"events?fieldSelector=involvedObject.name%3D{self.name}")
        return self.namespace.api.items(path)

    def _annotation(self, resource: str, key: str) -> Object:
        # A record can name a node that was removed.
        item = self.namespace.api.find(f"/api/v1/{resource}")
        if item is None:
            return {}
        return json.loads(item["metadata"].get("annotations", {}).get(key, "{}"))


def findings(cluster: Cluster) -> list[str]:
    """Returns each finding of `orlop status` as "REASON: NAME MESSAGE"."""
    return [
        f"{finding['reason']}: {finding['name']} {finding['message']}"
        for section in cluster.status()["sections"].values()
        for finding in section["findings"]
    ]


def wait_for_finding(cluster: Cluster, reason: str) -> str:
    """Returns the first of `findings` that has this reason, as soon as it exists."""
    matching = wait_until(
        lambda: [text for text in findings(cluster) if text.startswith(f"{reason}:")],
        f"status has the finding {reason}",
        interval=2,
        details=lambda: findings(cluster),
    )
    return matching[0]
