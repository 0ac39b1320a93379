"""Clients leave a server that is stopped, or whose disk hangs (ADR 094)."""

import copy

import pytest

from lab import faults
from lab.cluster import write_kubeconfig
from lab.commands import Program
from lab.hosts import API_PORT, Host
from lab.waiting import wait_until
from trials.hosts.servers import CONFIG_MAPS, NAMESPACE, SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

# Name in the certificates of all servers.
SERVER_NAME = "kubernetes"


def test_stopped_server(servers: Servers) -> None:
    """An agent and a command leave their stopped server before the connection fails."""
    watcher, watched = servers.watcher_and_watched()

    def departures() -> int:
        return watcher.log("server").count("left an API server that does not answer")

    namespace = servers.via[watcher]
    namespace.api.create(CONFIG_MAPS, {"metadata": {"name": "first"}, "data": {"step": "done"}})
    namespace.api.create(CONFIG_MAPS, {"metadata": {"name": "second"}})
    wait = ["wait", "--for=jsonpath={.data.step}=done", "--timeout=10m", "cm/first", "cm/second"]

    with orlop_through(servers, watched).start(*wait) as command:
        command.wait_for_output("configmap/first")
        before = departures()
        with faults.stalled(watched, "server"):
            wait_until(lambda: departures() > before, "the agent leaves the server")
            namespace.api.patch(f"{CONFIG_MAPS}/second", {"data": {"step": "done"}})
            command.wait(timeout=40)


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
        orlop_through(servers, hung)("create", "configmap", "moved")
        wait_until(lambda: endpoints() == 2, "the Service leaves out the server")

    wait_until(lambda: servers.write(hung).status == 200, "the server works again")


def orlop_through(servers: Servers, first: Host) -> Program:
    """Returns the CLI with a kubeconfig that knows all servers, and begins with `first`."""
    cluster = servers.via[first].cluster
    given = [{"address": f"{host.public_address}:{API_PORT}"} for host in servers.hosts]
    config = copy.deepcopy(cluster.config)
    config["clusters"][0]["cluster"] |= {
        "tls-server-name": SERVER_NAME,
        "extensions": [{"name": "orlop.dev/servers", "extension": {"given": given}}],
    }
    return cluster.orlop.bind("--kubeconfig", write_kubeconfig(config), "-n", NAMESPACE)
