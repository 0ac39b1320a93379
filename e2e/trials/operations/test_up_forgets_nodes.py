"""The help of `orlop up` says that starting again with the same directory resumes the cluster."""

import pytest

from lab import needs
from lab.commands import run
from lab.local_cluster import LocalClusters


@pytest.mark.xfail(raises=AssertionError, reason="`orlop up` does not store the value of --nodes")
def test_up_forgets_nodes(clusters: LocalClusters) -> None:
    """`orlop up` without --nodes resumes all nodes of its data directory."""
    cluster = clusters.start(nodes=3)
    cluster.stop()

    up = run.bind(needs.orlop_binary(), "up")
    cluster.process = up.start("--data-dir", cluster.data_dir, "--port", cluster.port)
    cluster.process.wait_for_output("ready after")

    assert "3 nodes are ready" in cluster.process.output
