"""Fixtures for the tests of replicated volumes. With `-s`, pytest shows what the tests measure."""

import pytest

from lab.hosts import Lab, Labs
from lab.local_cluster import LocalCluster, LocalClusters
from trials.replicas.files import DISK_MIB


@pytest.fixture
def cluster(clusters: LocalClusters) -> LocalCluster:
    """A cluster for this test alone, because the tests cordon and drain nodes.

    In this folder, it replaces the shared cluster, also for the fixtures `namespace` and `app`.
    """
    return clusters.start()


@pytest.fixture
def lab(labs: Labs) -> Lab:
    """Three hosts with disks that lose unsynced writes in a power cut. See `needs_e2fsprogs`."""
    return labs.lan(disk_mib=DISK_MIB)
