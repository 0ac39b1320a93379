"""Root on a node puts a finalizer on its own Node, and only pretends to uninstall Orlop."""

from pathlib import Path

from lab.api import MERGE_PATCH
from lab.hosts import Labs
from lab.installation import install
from lab.waiting import eventually, wait_until
from trials.security.intruders import as_root_on, current_ca, remove_lying_node, wireguard_peers


def test_node_refuses_deletion(labs: Labs, work: Path) -> None:
    """`orlop node remove` still revokes the host's WireGuard key."""
    # Only the server and the removed node take part.
    server, worker = labs.lan(2).hosts
    cluster = install([server], [worker])
    wait_until(lambda: worker.name in wireguard_peers(cluster), "the node has a key")

    # The server may refuse the finalizer.
    intruder = as_root_on(cluster, worker)
    patch = {"metadata": {"finalizers": ["example.com/stay"]}}
    intruder.api.request("PATCH", f"/api/v1/nodes/{worker.name}", patch, MERGE_PATCH)

    folder = f"orlop-agent/nodes/{worker.name}"
    files = {f"{folder}/agent.json": "{}", f"{folder}/ca.crt": current_ca(cluster)}
    result = remove_lying_node(cluster, worker.name, work, files)

    for attempt in eventually(15):
        with attempt:
            assert worker.name not in wireguard_peers(cluster), result.output
