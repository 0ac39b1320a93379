"""Paths that name a Namespace inside of another namespace.

A request for /api/v1/namespaces/A/namespaces/B is authorized in A, so it must not act on B.
Kubernetes has no such path (compare kubernetes/kubernetes#80983).
"""

from collections.abc import Iterator

import pytest

from lab.api import MERGE_PATCH
from lab.cluster import Namespace
from trials.security.tenants import create_tenant


@pytest.fixture
def neighbour(namespace: Namespace) -> Iterator[str]:
    """The name of a second namespace."""
    name = namespace.cluster.create_namespace(f"{namespace.name}-other").name
    yield name
    namespace.api.request("DELETE", f"/api/v1/namespaces/{name}")


@pytest.mark.gate
def test_namespace_in_namespace(namespace: Namespace, neighbour: str) -> None:
    """A user with all permissions in one namespace can neither read nor change other namespaces."""
    request = create_tenant(namespace, "cluster-admin").api.request
    direct = f"/api/v1/namespaces/{neighbour}"
    assert request("DELETE", direct).status == 403

    collection = namespace.path("namespaces")
    nested = f"{collection}/{neighbour}"
    assert request("GET", nested).status == 404
    assert request("GET", collection).status == 404
    assert request("POST", collection, {"metadata": {"name": f"{neighbour}-2"}}).status == 404
    assert request("PATCH", nested, {"metadata": {"labels": {"a": "b"}}}, MERGE_PATCH).status == 404
    assert request("DELETE", nested).status == 404

    assert namespace.api.get(direct)["status"]["phase"] == "Active"
