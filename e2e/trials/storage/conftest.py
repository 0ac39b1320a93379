"""Fixtures for the tests of backups and restores."""

from pathlib import Path

import pytest

from lab.cluster import Namespace
from lab.local_cluster import LocalCluster, LocalClusters
from trials.storage.backups import Backups
from trials.storage.database import Database, start_database


@pytest.fixture
def cluster(clusters: LocalClusters) -> LocalCluster:
    """A cluster for this test alone, because a backup covers all namespaces.

    In this folder, it replaces the shared cluster, also for the fixtures `namespace` and `app`.
    """
    return clusters.start()


@pytest.fixture
def database(namespace: Namespace) -> Database:
    """The StatefulSet db with the claim data-db-0. Its rows are "orders"."""
    return start_database(namespace)


@pytest.fixture
def backups(cluster: LocalCluster, work: Path) -> Backups:
    """The commands for a repository, which the first backup creates."""
    return Backups(cluster, work)
