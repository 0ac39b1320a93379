"""Clusters on the hosts of a lab. `install` needs no SSH, and is much quicker than `node add`."""

import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from lab import images, needs
from lab.api import condition
from lab.cluster import Cluster
from lab.commands import Argument, Program
from lab.hosts import Host
from lab.waiting import scaled, wait_until

# Orlop's built-in web server, on port 8080. `Host.in_pod` finds its pod by the variable.
DEMO_CONTAINER = {
    "name": "web",
    "image": "orlop.dev/demo:v1",
    "env": [{"name": "LAB_POD", "value": "1"}],
}


def install(
    servers: Sequence[Host],
    agents: Sequence[Host] = (),
    server_flags: Sequence[Argument] = (),
    wrapper: Callable[[Host], Sequence[Argument]] | None = None,
) -> Cluster:
    """Starts a cluster with ready nodes that have the image box:1. It is seen through `servers[0]`.

    A server is also a node if it is among the agents, or with the flag --enable-agent. `wrapper`
    returns the words that precede the commands of a host.
    """
    first = servers[0]
    for host in servers:
        join = [] if host is first else first.join_flags("--for-server")
        host.start_server(*server_flags, *join, wrapper=wrapper(host) if wrapper else ())
    for host in agents:
        host.start("agent", *first.join_flags(), wrapper=wrapper(host) if wrapper else ())

    cluster = first.cluster()
    nodes = [*servers, *agents] if "--enable-agent" in server_flags else agents
    for host in nodes:
        wait_until_ready(cluster, host)
        host.load_image(images.busybox())
    return cluster


def install_everywhere(hosts: Sequence[Host], role: str) -> Cluster:
    """Makes each host a server and a node. `role` runs the node: "server" or "agent"."""
    if role == "server":
        return install(hosts, server_flags=["--enable-agent"])
    return install(hosts, hosts)


def wait_until_ready(cluster: Cluster, host: Host) -> None:
    """Waits until the node of a host is ready, and no longer tainted as not ready."""

    def is_ready() -> bool:
        node = cluster.api.find(f"/api/v1/nodes/{host.name}")
        if node is None or condition(node, "Ready") != "True":
            return False
        taints = {taint["key"] for taint in node["spec"].get("taints", [])}
        return not taints & {"node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"}

    wait_until(is_ready, f"the node {host.name} is ready", timeout=120)


def wait_until_lost(cluster: Cluster, host: Host) -> None:
    """Waits until the cluster has noticed that the node of a host is not ready."""

    def is_lost() -> bool:
        # The request fails while the servers elect a leader.
        response = cluster.api.request("GET", f"/api/v1/nodes/{host.name}")
        return response.status == 200 and condition(response.json(), "Ready") != "True"

    wait_until(is_lost, f"the node {host.name} is lost", timeout=90, interval=1)


def next_release(folder: Path, name: str = "orlop-next") -> Path:
    """Returns a copy of the binary under test that has another digest."""
    path = folder / name
    shutil.copy(needs.orlop_binary(), path)
    with path.open("ab") as file:
        file.write(name.encode())
    return path


def start_demo_pod(
    orlop: Program, name: str, node: str, namespace: str = "default", **spec: Any
) -> str:
    """Runs `DEMO_CONTAINER` on a node with the label app=NAME, and returns the pod's address."""
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [DEMO_CONTAINER], **spec},
    }
    orlop("apply", "-n", namespace, "-f", "-", stdin=json.dumps(pod))

    target = ["-n", namespace, f"pod/{name}"]
    orlop("wait", *target, "--for=condition=Ready", f"--timeout={scaled(90):g}s")
    return orlop("get", *target, "-o", "json").json()["status"]["podIP"]
