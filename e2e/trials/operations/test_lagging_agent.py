"""An agent stalls, and then receives a new pod together with the change that makes the pod fit."""

import pytest

from lab import manifests
from lab.api import Object
from lab.cluster import Namespace
from lab.local_cluster import LocalCluster, LocalClusters
from lab.waiting import assert_becomes

NODE = "node-1"
# The order in which the agent handles the pod and the change is random.
ROUNDS = 5


@pytest.fixture
def cluster(clusters: LocalClusters) -> LocalCluster:
    """A cluster with only the node whose agent stalls."""
    return clusters.start(nodes=1)


def bind_pod(namespace: Namespace, name: str, container: Object, **spec: object) -> None:
    spec |= {"nodeName": NODE, "terminationGracePeriodSeconds": 0}
    pod = manifests.pod(name, manifests.SLEEP, container, **spec)
    namespace.api.create(namespace.path("pods"), pod)


def test_label(cluster: LocalCluster, namespace: Namespace) -> None:
    """A pod that selects a new label of its node runs. With a missing label, it is rejected."""
    node = f"/api/v1/nodes/{NODE}"
    for number in range(ROUNDS):
        labels = {"round": str(number)}
        with cluster.stalled_agent(NODE):
            # These large changes delay the agent's watch of its Node.
            for digit in range(10):
                padding = {"padding": str(digit) * 200_000}
                cluster.api.patch(node, {"metadata": {"annotations": padding}})
            cluster.api.patch(node, {"metadata": {"labels": labels}})
            bind_pod(namespace, f"pod-{number}", {}, nodeSelector=labels)
        namespace.wait_until_running(f"pod-{number}")

    bind_pod(namespace, "elsewhere", {}, nodeSelector={"round": "none"})
    assert_becomes(lambda: namespace.pod("elsewhere")["status"].get("reason"), "NodeAffinity")


@pytest.mark.gate
def test_port(cluster: LocalCluster, namespace: Namespace) -> None:
    """A pod runs with the host port of a pod that has just ended, but not of a pod that runs."""
    with_port = {"ports": [{"containerPort": 80, "hostPort": 8080}]}
    bind_pod(namespace, "pod-0", with_port)
    namespace.wait_until_running("pod-0")

    for number in range(ROUNDS):
        with cluster.stalled_agent(NODE):
            failed = {"status": {"phase": "Failed"}}
            cluster.api.patch(namespace.path(f"pods/pod-{number}/status"), failed)
            bind_pod(namespace, f"pod-{number + 1}", with_port)
        namespace.wait_until_running(f"pod-{number + 1}")

    bind_pod(namespace, "second", with_port)
    assert_becomes(lambda: namespace.pod("second")["status"].get("reason"), "NodePorts")
