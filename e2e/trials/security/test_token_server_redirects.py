"""A tenant's registry names a token server that redirects to the metadata service of a cloud.

Both are played by the test, on the loopback interface of its sandbox.
"""

import json
from collections.abc import Iterator

import pytest

from lab.cluster import Namespace
from lab.commands import run
from lab.http_server import HttpServer, Reply, Request
from lab.manifests import SLEEP, pod
from lab.waiting import wait_until
from trials.security.tenants import create_tenant, enforce_restricted

METADATA_ADDRESS = "169.254.169.254"
TOKEN = "token-of-the-host"
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@pytest.fixture
def metadata_service() -> Iterator[HttpServer]:
    reply = Reply(200, json.dumps({"access_token": TOKEN}).encode())
    run("ip", "address", "replace", f"{METADATA_ADDRESS}/32", "dev", "lo")
    with HttpServer(lambda _: reply, METADATA_ADDRESS) as server:
        yield server
    run("ip", "address", "delete", f"{METADATA_ADDRESS}/32", "dev", "lo")


@pytest.fixture
def registry(metadata_service: HttpServer) -> Iterator[HttpServer]:
    def respond(request: Request) -> Reply:
        if request.path.startswith("/redirect"):
            return Reply(302, headers={"Location": f"{metadata_service.url}/token"})
        if "Authorization" in request.headers:
            return Reply(404, b"{}")

        realm = f"http://{request.headers['Host']}/redirect"
        return Reply(401, b"{}", {"WWW-Authenticate": f'Bearer realm="{realm}"'})

    with HttpServer(respond) as server:
        yield server


@pytest.mark.gate
def test_token_server_redirects(
    namespace: Namespace, registry: HttpServer, metadata_service: HttpServer
) -> None:
    """The node refuses the redirect, so the registry does not get the token of the host."""
    enforce_restricted(namespace)
    tenant = create_tenant(namespace, "edit")
    container = {"image": f"localhost:{registry.port}/bait:1", "securityContext": RESTRICTED}

    tenant.apply(pod("bait", SLEEP, container))
    wait_until(lambda: "ImagePull" in str(namespace.pod("bait")["status"]), "the pull has failed")

    assert registry.requests
    assert metadata_service.requests == []
    for request in registry.requests:
        assert TOKEN not in str(request.headers)
