"""Tests the pod network between each pair of nodes, with small and large packets."""

import json
from concurrent.futures import ThreadPoolExecutor

from lab.commands import Program
from lab.hosts import IN_POD, Host
from lab.installation import DEMO_CONTAINER
from lab.simulation import python_program
from lab.waiting import scaled, wait_until

PROBE = python_program("probe")
PROBE_TIMEOUT = 5
PROBE_PODS = {
    "apiVersion": "apps/v1",
    "kind": "DaemonSet",
    "metadata": {"name": "lab"},
    "spec": {
        "selector": {"matchLabels": {"app": "lab"}},
        "template": {
            "metadata": {"labels": {"app": "lab"}},
            "spec": {"containers": [DEMO_CONTAINER]},
        },
    },
}


def check(server: Host) -> dict[str, list[str]]:
    """Starts a pod on each node, and returns the results of each node for all nodes, in order.

    simulation/programs/probe.py lists the results. Each node must have the name of its host.
    """
    orlop = server.run.bind("orlop")
    orlop("apply", "-f", "-", stdin=json.dumps(PROBE_PODS))
    addresses = wait_until(
        lambda: _pod_addresses(orlop),
        "each node runs a pod",
        timeout=90,
        interval=1,
        details=lambda: orlop("get", "nodes,pods", "-o", "wide").output,
    )

    for node in addresses:
        server.lab[node].stop("echo")
        server.lab[node].spawn("echo", *IN_POD, *PROBE, "echo")

    def results_of(node: str) -> list[str]:
        probe = server.lab[node].in_pod.bind(*PROBE, "send", str(scaled(PROBE_TIMEOUT)))
        return probe(addresses[node], *addresses.values()).stdout.split()

    with ThreadPoolExecutor(32) as pool:
        return dict(zip(addresses, pool.map(results_of, addresses), strict=True))


def _pod_addresses(orlop: Program) -> dict[str, str] | None:
    """Returns the addresses of each node's pod, with commas, or None until all pods run."""
    nodes = orlop("get", "nodes", "-o", "json").json()["items"]
    pods = orlop("get", "pods", "-l", "app=lab", "-o", "json").json()["items"]
    addresses = {
        pod["spec"]["nodeName"]: ",".join(entry["ip"] for entry in pod["status"]["podIPs"])
        for pod in pods
        if pod["status"].get("phase") == "Running"
    }

    if any(node["metadata"]["name"] not in addresses for node in nodes):
        return None
    return dict(sorted(addresses.items()))
