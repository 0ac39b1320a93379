"""Clients leave a server that is stopped, or whose disk hangs (ADR 094)."""

import pytest

from lab import faults
from lab.waiting import wait_until
from trials.hosts.servers import CONFIG_MAPS, SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


def test_stopped_server(servers: Servers) -> None:
    """An agent leaves its stopped server without waiting for the connection to fail."""
    watcher, watched = servers.watcher_and_watched()

    def departures() -> int:
        return watcher.log("server").count("left an API server that does not answer")

    before = departures()
    with faults.stalled(watched, "server"):
        wait_until(lambda: departures() > before, "the agent leaves the server")


def test_stalled_server_refuses_requests(servers: Servers) -> None:
    """Requests do not wait for a hung disk, and pods are sent to the other servers."""
    hung = servers.leader()
    sound = servers.lab.others(hung)[0]

    def endpoints() -> int:
        path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes"
        return len(servers.via[sound].api.get(path)["endpoints"])

    with faults.hung_disk(hung):
        wait_until(lambda: servers.write(sound).status == 200, "the other servers accept a write")
        response = servers.via[hung].api.request("GET", CONFIG_MAPS, timeout=50)
        assert response.status == 503
        assert "this server is not current" in response.text
        wait_until(lambda: endpoints() == 2, "the Service leaves out the server")

    wait_until(lambda: servers.write(hung).status == 200, "the server works again")
