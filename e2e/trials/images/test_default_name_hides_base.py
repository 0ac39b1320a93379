"""A folder that has the name of its base image: `orlop build ./nginx` with `FROM nginx`."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.local_cluster import LocalClusters
from trials.images.builds import reference, run_in_image
from trials.images.registry import public_registry


@pytest.fixture
def registries_file(work: Path) -> Iterator[Path]:
    """A configuration for nodes, with which every image of Docker Hub is busybox."""
    with public_registry(images.busybox()) as registry:
        path = work / "registries.yaml"
        path.write_text(json.dumps({"mirrors": {"docker.io": {"endpoint": [registry.url]}}}))
        yield path


def test_default_name_hides_base(
    clusters: LocalClusters, work: Path, registries_file: Path
) -> None:
    """A build without -t is not the base of the next build, so a removed file is gone."""
    cluster = clusters.start(env={"ORLOP_REGISTRIES": registries_file})
    app = App(cluster.create_namespace(), work / "checkout")
    app.write("nginx/Dockerfile", "FROM nginx\nCOPY conf.d /etc/nginx/conf.d\n")
    app.write("nginx/conf.d/site.conf", "site\n")
    debug_file = app.write("nginx/conf.d/debug.conf", "open to all\n")
    build_without_tag = app.namespace.orlop.bind("build", "-q", app.folder / "nginx")

    result = build_without_tag(check=False)
    if not result.ok:
        # Asking for a name is right too.
        assert re.search(" -t|--tag", result.output)
        return

    debug_file.unlink()
    tag = build_without_tag().stdout.strip().removeprefix(reference(app, ""))
    assert run_in_image(app, "ls /etc/nginx/conf.d", tag) == "site.conf"
