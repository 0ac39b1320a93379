"""Years of releases.

The test pushes 2,000 tags, or ORLOP_TRIAL_TAGS (at least 250). Between the pushes there are always
250 builds and 50 deployments.
"""

import json
import os
import time
from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.cluster import Namespace
from lab.local_cluster import LocalCluster, LocalClusters
from trials.images.builds import ORLOP_API, build, create_project
from trials.images.registry import disk_usage, push_blob

TAGS = int(os.environ.get("ORLOP_TRIAL_TAGS", "2000"))
BUILDS = 250
DEPLOYMENTS = 50
MAINTENANCE_SECONDS = 30

PROJECT = """
services:
  app:
    build: app
    command: sleep 3600
    restart: always
    stop_grace_period: 1s
    volumes: ['./config:/config:ro']
    secrets: [token]
secrets:
  token: {file: token}
"""

# What must not grow: resources with their API versions, and folders of the data directory.
RESOURCES = {
    "images": ORLOP_API,
    "builds": ORLOP_API,
    "apps": ORLOP_API,
    "secrets": "v1",
    "controllerrevisions": "apps/v1",
    "replicasets": "apps/v1",
}
FOLDERS = ["nodes/*/blobs", "nodes/*/builds", "images"]

ALLOWED_GROWTH_FACTOR = 1.15
ALLOWED_EXTRA_BYTES = {
    # Nodes remove unpacked images every five minutes, so this folder varies by some releases.
    "folder images": 2000 * 1024,
    # No revision is observed to its end, so the App lists a pruned Secret for each, up to 1,000.
    "apps": 3000,
}


def push_release(namespace: Namespace, number: int) -> None:
    image = images.Image(f"web:v{number}", [images.layer(images.file("release", str(number)))], {})
    for blob in [*image.layers, image.config_blob()]:
        assert push_blob(namespace, "web", blob).status == 201

    path = f"/v2/{namespace.name}/web/manifests/v{number}"
    assert namespace.api.request("PUT", path, image.manifest(), images.MANIFEST_TYPE).status == 201


def make_releases(app: App, numbers: range) -> None:
    context = app.other_checkout("built")
    for number in numbers:
        push_release(app.namespace, number)

        if number % (TAGS // BUILDS) == 0:
            context.write("release", str(number))
            build(context, "FROM scratch\nCOPY release /\n", tag=f"built:v{number}")

        if number % (TAGS // DEPLOYMENTS) == 0:
            for name in ("app/release", "config/release", "token"):
                app.write(name, f"release {number}")
            app.deploy("--wait=ready")


def sizes_after_maintenance(cluster: LocalCluster, namespace: Namespace) -> dict[str, int]:
    """Returns the bytes of each resource and of each folder."""
    time.sleep(MAINTENANCE_SECONDS)

    sizes = {}
    for resource, api_version in RESOURCES.items():
        sizes[resource] = len(json.dumps(cluster.api.items(namespace.path(resource, api_version))))
    for pattern in FOLDERS:
        sizes[f"folder {pattern}"] = disk_usage(cluster.data_dir, pattern)
    return sizes


@pytest.mark.timeout(7200)
def test_many_releases(clusters: LocalClusters, work: Path) -> None:
    """Thousands of tagged releases leave the API objects and the disks at a constant size."""
    # With two nodes, each node holds every blob, so the sizes do not depend on placement.
    cluster = clusters.start(nodes=2)
    app = create_project(cluster, work)
    app.write("compose.yaml", PROJECT)
    app.write("app/Dockerfile", "FROM box:1\nCOPY release /\n")
    numbers = range(1, TAGS + 1)

    make_releases(app, numbers[: TAGS // 2])
    halfway = sizes_after_maintenance(cluster, app.namespace)
    make_releases(app, numbers[TAGS // 2 :])
    final = sizes_after_maintenance(cluster, app.namespace)

    for name, size in final.items():
        limit = halfway[name] * ALLOWED_GROWTH_FACTOR + ALLOWED_EXTRA_BYTES.get(name, 0)
        assert size <= limit, f"{name} grew; halfway: {halfway}; at the end: {final}"
    assert cluster.api.items(app.namespace.path("events?fieldSelector=reason%3DTagsExpired"))
    app.namespace.orlop("rollout", "status", "deployment/app")
