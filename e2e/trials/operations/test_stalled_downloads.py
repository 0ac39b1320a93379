"""Clients that stop reading make the gateway hold buffers. e2e/vm repeats this on cgroup v2."""

from lab.local_cluster import LocalClusters
from trials.operations.stalled_downloads import check_stalled_downloads


def test_stalled_downloads(clusters: LocalClusters) -> None:
    """The gateway stays below its memory limit while 1,000 clients do not read."""
    check_stalled_downloads(clusters)
