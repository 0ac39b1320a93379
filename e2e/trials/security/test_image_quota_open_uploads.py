"""A tenant begins an upload to the cluster's registry, and never finishes it."""

import contextlib
import os

import pytest

from lab.local_cluster import LocalClusters
from trials.images.registry import BINARY, MIB, disk_usage, limit_image_storage
from trials.security.tenants import create_tenant


@pytest.mark.xfail(
    raises=AssertionError, reason="the quota for images does not count unfinished uploads"
)
def test_image_quota_open_uploads(clusters: LocalClusters) -> None:
    """A quota for images keeps the namespace from filling a node's disk, as SECURITY.md says."""
    # With one node, the growth of the data directory is the growth of one disk.
    cluster = clusters.start(nodes=1)
    namespace = cluster.create_namespace()
    limit_image_storage(namespace, "10Mi")
    tenant = create_tenant(namespace, "edit")
    used_before = disk_usage(cluster.data_dir)

    upload = tenant.api.request("POST", f"/v2/{tenant.name}/open/blobs/uploads/")
    if upload.status != 202:
        pytest.fail(f"the upload does not begin: {upload}")

    # A refusal can close the connection.
    with contextlib.suppress(OSError):
        for _ in range(12):
            tenant.api.request("PATCH", upload.headers["Location"], os.urandom(8 * MIB), BINARY)

    assert disk_usage(cluster.data_dir) - used_before <= 40 * MIB
