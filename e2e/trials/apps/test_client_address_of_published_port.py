"""A proxy on a published port often admits only private addresses to some paths.

Caddy's `remote_ip private_ranges` is an example.
"""

from collections.abc import Iterator

import pytest

from lab import images
from lab.app import App
from lab.commands import run
from lab.waiting import wait_until
from trials.apps.programs import cgi_layer

PAGE = r"""#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s' "$REMOTE_ADDR"
"""
PROJECT = """
services:
  proxy:
    image: proxy:1
    restart: always
    init: true
    command: httpd -f -p 0.0.0.0:80 -h /www
    ports: ["18473:80"]
"""


@pytest.fixture
def client_address() -> Iterator[str]:
    """An address outside the private ranges, from which the test can connect."""
    address = "198.51.100.77"
    run("ip", "address", "add", f"{address}/32", "dev", "lo")
    yield address
    run("ip", "address", "delete", f"{address}/32", "dev", "lo")


def test_client_address_of_published_port(app: App, client_address: str) -> None:
    """At each address of a published port, the service sees the client's address, as in Docker."""
    app.load_image(images.busybox("proxy:1", cgi_layer("who", PAGE)))
    app.write_compose(PROJECT)
    app.deploy()

    service = app.namespace.path("services/proxy-public")
    listed = wait_until(
        lambda: app.cluster.api.get(service)["status"]["loadBalancer"].get("ingress"),
        "the port has addresses",
    )

    curl = run.bind("curl", "--silent", "--show-error", "--fail", "--interface", client_address)
    seen = {entry["ip"]: curl(f"http://{entry['ip']}:18473/cgi-bin/who").stdout for entry in listed}
    assert seen == dict.fromkeys(seen, client_address)

    # Clients know this address, so a new pod must be on the same node.
    for _ in range(2):
        app.compose("restart")
        assert app.cluster.api.get(service)["status"]["loadBalancer"]["ingress"] == listed
