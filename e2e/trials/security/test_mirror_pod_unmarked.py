"""A node tries to turn its mirror pod into an ordinary pod, which would give it permissions.

Kubernetes refuses to remove the annotation of a mirror pod, also in a write of the status.
"""

import pytest

from lab import images
from lab.api import MERGE_PATCH
from lab.cluster import Namespace
from lab.local_cluster import LocalCluster
from trials.security.intruders import mirror_pod


@pytest.mark.gate
def test_mirror_pod_unmarked(cluster: LocalCluster, namespace: Namespace) -> None:
    """A node cannot pull the images of a namespace in which it has only a mirror pod."""
    namespace.load_image(images.busybox())
    image = f"/v2/{namespace.name}/box/manifests/1"
    folder = cluster.data_dir / "nodes/node-1"
    node = cluster.with_certificate(folder / "agent.crt", folder / "agent.key")

    node.api.create(namespace.path("pods"), mirror_pod(cluster, "node-1", "foothold"))
    assert node.api.request("GET", image).status == 403

    patch = {"metadata": {"annotations": None}}
    node.api.request("PATCH", namespace.path("pods/foothold/status"), patch, MERGE_PATCH)
    assert node.api.request("GET", image).status == 403
