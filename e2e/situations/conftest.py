"""The cluster of the situations: three nodes, a small web site, and the CRDs of Gateway API."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images, needs, sandbox
from lab.api import Object
from lab.commands import run
from lab.local_cluster import LocalCluster, LocalClusters
from situations.situation import Situation, is_about_cluster, parse

# The clients of steps.sh send their requests from this network.
CLIENT_NETWORK = "198.51.100.1/24"
GATEWAY_GROUP = "gateway.networking.k8s.io"
GATEWAY_KINDS = {
    "GatewayClass": "gatewayclasses",
    "Gateway": "gateways",
    "HTTPRoute": "httproutes",
    "ReferenceGrant": "referencegrants",
}


@pytest.fixture
def situation(
    request: pytest.FixtureRequest, work: Path, clusters: LocalClusters, step_environment: None
) -> Iterator[Situation]:
    """The situation whose path is the parameter of the test. It is not set up yet."""
    header, _ = parse(request.param.read_text())

    # What earlier situations left behind would be part of an answer about the cluster.
    if header.get("alone") or is_about_cluster(header):
        cluster = start_cluster(clusters)
    else:
        cluster = request.getfixturevalue("shared_cluster")

    situation = Situation(request.param, cluster, work)
    yield situation
    situation.tear_down()


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[LocalCluster]:
    folder = Path(tempfile.mkdtemp(dir=sandbox.directory()))
    folder.chmod(0o755)
    with contextlib.closing(LocalClusters(folder)) as clusters:
        yield start_cluster(clusters)


@pytest.fixture(scope="module")
def step_environment() -> Iterator[None]:
    """Provides what steps.sh relies on: `orlop` on the PATH, and the addresses of its clients."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        Path(folder, "orlop").symlink_to(needs.orlop_binary())
        patch.setenv("PATH", folder, prepend=os.pathsep)

        run("ip", "address", "add", CLIENT_NETWORK, "dev", "lo")
        yield
        run("ip", "address", "delete", CLIENT_NETWORK, "dev", "lo")


def start_cluster(clusters: LocalClusters) -> LocalCluster:
    cluster = clusters.start()

    # Manifests use the image of the nodes. Builds and Apps use the image in the registry.
    site = images.layer(
        images.directory("www"),
        images.file("www/index.html", "hello\n"),
        images.file("www/healthz", "ok\n"),
    )
    image = images.busybox(images.BOX, site)
    cluster.load_image_on_nodes(image)
    cluster.namespace("kube-public").load_image(image)

    for kind, plural in GATEWAY_KINDS.items():
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        cluster.api.create(path, gateway_crd(kind, plural))
    return cluster


def gateway_crd(kind: str, plural: str) -> Object:
    """Returns a CRD of Gateway API without its schema."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{plural}.{GATEWAY_GROUP}",
            "annotations": {"api-approved.kubernetes.io": "unapproved"},
        },
        "spec": {
            "group": GATEWAY_GROUP,
            "scope": "Cluster" if kind == "GatewayClass" else "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [version],
        },
    }
