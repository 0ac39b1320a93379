"""A tenant pushes and deletes images in turn."""

import os

from lab.local_cluster import LocalClusters
from lab.waiting import eventually
from trials.images.builds import ORLOP_API
from trials.images.registry import MIB, disk_usage, limit_image_storage, push_blob
from trials.security.tenants import create_tenant


def test_image_quota_refilled(clusters: LocalClusters) -> None:
    """A quota for images keeps the namespace from filling a node's disk, as SECURITY.md says."""
    # With one node, the growth of the data directory is the growth of one disk.
    cluster = clusters.start(nodes=1)
    namespace = cluster.create_namespace()
    limit_image_storage(namespace, "10Mi")
    tenant = create_tenant(namespace, "edit")
    used_before = disk_usage(cluster.data_dir)

    assert push_blob(tenant, "large", os.urandom(12 * MIB)).status == 403

    # The cluster may refuse these pushes, or free their space.
    for _ in range(12):
        push_blob(tenant, "churn", os.urandom(8 * MIB))
        tenant.api.request("DELETE", tenant.path("images/churn", ORLOP_API))

    for attempt in eventually(15, interval=1):
        with attempt:
            assert disk_usage(cluster.data_dir) - used_before <= 40 * MIB
