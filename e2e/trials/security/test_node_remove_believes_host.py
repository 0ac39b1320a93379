"""A worker claims to have the member ID of a server. Each node gets these IDs with its peers."""

import json
from pathlib import Path

from lab.hosts import Labs
from lab.installation import install
from lab.waiting import wait_until
from trials.security.intruders import current_ca, remove_lying_node, voters


def test_node_remove_believes_host(labs: Labs, work: Path) -> None:
    """`orlop node remove` of a worker removes no server, whatever the worker says about itself."""
    *servers, worker = labs.lan(4).hosts
    cluster = install(servers, [worker])
    wait_until(lambda: len(voters(cluster)) == 3, "all servers vote")
    victim = voters(cluster)[servers[2].name]

    identity = {"name": worker.name, "member": victim["id"], "address": "192.0.2.99:6443"}
    files = {"orlop/server.json": json.dumps(identity), "orlop/pki/ca.crt": current_ca(cluster)}
    result = remove_lying_node(cluster, worker.name, work, files)

    assert victim["name"] in voters(cluster), result.output
