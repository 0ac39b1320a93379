"""The fixtures of all tests. A test takes the cheapest fixture that can show its fault."""

import contextlib
import os
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images, resolver, sandbox
from lab.app import App
from lab.cluster import Namespace
from lab.hosts import Labs
from lab.local_cluster import LocalCluster, LocalClusters


@pytest.fixture(scope="session", autouse=True)
def _resolver() -> None:
    resolver.start()


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty directory. Unlike `tmp_path`, all users can enter it, and its path is short.

    The test also gets an empty HOME, so that it finds no settings or keys of an earlier test.
    """
    path = Path(tempfile.mkdtemp(prefix="t", dir=sandbox.directory()))
    path.chmod(0o755)
    monkeypatch.setenv("HOME", tempfile.mkdtemp(prefix="home-"))
    yield path

    if not os.environ.get("ORLOP_TEST_KEEP"):
        sandbox.remove_tree(path)


@pytest.fixture(scope="session")
def cluster() -> Iterator[LocalCluster]:
    """A cluster of three nodes that later tests use too. Change only your own namespaces in it."""
    with contextlib.closing(LocalClusters(sandbox.directory())) as clusters:
        yield clusters.start()


@pytest.fixture
def namespace(cluster: LocalCluster) -> Iterator[Namespace]:
    """A new namespace in the shared cluster. Its name is random, so it matches no expected text."""
    namespace = cluster.create_namespace(f"t{secrets.token_hex(3)}")
    yield namespace
    cluster.api.request("DELETE", f"/api/v1/namespaces/{namespace.name}")


@pytest.fixture
def app(namespace: Namespace, work: Path) -> App:
    """An empty project folder for `namespace`. Its services and builds can use the image box:1."""
    namespace.load_image(images.busybox())
    return App(namespace, work / "checkout")


@pytest.fixture
def clusters(work: Path) -> Iterator[LocalClusters]:
    """Starts clusters for this test alone, which it may stop, configure or damage."""
    with contextlib.closing(LocalClusters(work)) as clusters:
        yield clusters


@pytest.fixture
def labs(work: Path) -> Iterator[Labs]:
    """Boots simulated hosts for this test alone, which can lose their network, disk or power."""
    with contextlib.closing(Labs(work)) as labs:
        yield labs
