"""A node that sends heartbeats, but whose disk hangs or whose gateway applies no changes."""

import pytest

from lab import faults, manifests
from lab.hosts import Labs
from lab.waiting import wait_until
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import CONTAINER, Website
from trials.status.guide import Status, finding

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

TAINT = "orlop.dev/stalled"


def test_stalled_node(labs: Labs) -> None:
    """The node is the only root cause, and gets no new pods until it has recovered."""
    servers = Servers(labs, "--enable-agent")
    first, _, slow = servers.hosts
    namespace = servers.namespace
    website = Website(namespace, "web", [first])
    status = Status(namespace.cluster.orlop)

    def is_tainted() -> bool:
        node = namespace.api.get(f"/api/v1/nodes/{slow.name}")
        return any(taint["key"] == TAINT for taint in node["spec"].get("taints", []))

    def root_causes() -> list[str]:
        problems = status.report()["sections"]["problems"]["findings"]
        return [problem["reason"] for problem in problems if problem["health"] == "problem"]

    with faults.stalled(slow, "gateway", restart=False):
        website.start_rollout()
        lags = finding("nodes", "problem", slow.name, "^ProxyLags")
        status.shows({"Its proxy or gateway lags": [lags]})
        assert is_tainted()
    wait_until(lambda: not is_tainted(), "the taint is removed")
    website.wait_for_rollout()

    with faults.hung_disk(slow):
        status.shows({"Its disk hangs": [finding("nodes", "problem", slow.name, "^DiskHangs")]})

        spec = {"containers": [CONTAINER], "nodeSelector": {"kubernetes.io/hostname": slow.name}}
        namespace.apply(manifests.manifest("v1", "Pod", "new", spec))
        wait_until(lambda: TAINT in namespace.describe("new"), "the scheduler refuses the node")

        # Each root cause is an alert. The server and the waiting pod must not add their own.
        wait_until(
            lambda: root_causes() == ["DiskHangs"],
            "the disk is the only root cause",
            details=status.report,
        )
    wait_until(lambda: namespace.pod("new")["spec"].get("nodeName"), "the pod is scheduled")
