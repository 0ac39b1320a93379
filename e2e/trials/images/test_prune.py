"""`orlop image prune --all`."""

import pytest

from lab import images
from lab.app import App
from lab.local_cluster import LocalCluster
from trials.images.builds import build, image_status, reference, run_in_image
from trials.images.registry import disk_usage


def tags(app: App, repository: str) -> list[str]:
    return sorted(image_status(app, repository)["tags"])


@pytest.mark.gate
def test_prune(cluster: LocalCluster, app: App) -> None:
    """Pruning asks first, and then frees the space of old releases and of the build cache at once.

    It keeps the newest release, the releases that workloads name, and base images.
    """
    app.load_image(images.busybox("box:2", images.layer(images.file("newer"))))
    for number in (1, 2, 3):
        dockerfile = f"FROM box:1\nRUN head -c 3000000 /dev/urandom >/release-{number}\n"
        build(app, dockerfile, tag=f"shop:v{number}")
    orlop = app.namespace.orlop
    orlop("create", "deployment", "shop", "--replicas=0", "--image", reference(app, "shop:v1"))

    folders = [f"nodes/*/blobs/namespaces/{app.name}", f"nodes/*/builds/namespaces/{app.name}.*"]
    used_before = disk_usage(cluster.data_dir, *folders)
    prune = orlop.bind("image", "prune", "--all")

    # Without a terminal, the command cannot ask.
    result = prune(check=False)
    assert not result.ok
    assert "--force" in result.output

    assert "shop:v2" in prune("--dry-run").output
    assert tags(app, "shop") == ["v1", "v2", "v3"]

    assert "Total reclaimed space" in prune("--force").output
    assert tags(app, "shop") == ["v1", "v3"]
    assert tags(app, "box") == ["1", "2"]
    # Three layers in the build cache, and two copies of the pruned release.
    assert used_before - disk_usage(cluster.data_dir, *folders) > 14_000 * 1024
    assert run_in_image(app, "ls /release-*", "shop:v1") == "/release-1"
