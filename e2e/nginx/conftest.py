import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import sandbox
from lab.local_cluster import LocalClusters
from nginx.site import Site


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    """A cluster for the tests of one file. It has one node, because they use a single gateway."""
    folder = Path(tempfile.mkdtemp(dir=sandbox.directory()))
    folder.chmod(0o755)
    with contextlib.closing(LocalClusters(folder)) as clusters:
        yield Site(clusters.start(nodes=1))
