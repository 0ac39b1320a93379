"""A build beside a database that requests no memory, like every service of a Compose file."""

import json
import os
from pathlib import Path

from lab import images
from lab.hosts import Labs
from lab.installation import install
from lab.manifests import deployment, pod_spec
from lab.waiting import wait_until
from trials.images.builds import build, create_project, reference
from trials.images.registry import MIB

# Memory for all pods of the node.
ALLOCATABLE_MIB = 900


def hold_memory(mebibytes: int, seconds: int) -> str:
    """Returns a script that allocates memory in steps of 20 MiB, and then prints "full"."""
    step = "dd if=/dev/zero bs=20M count=1 2>/dev/null | sleep 3600 & sleep 0.2"
    return f"for i in $(seq {mebibytes // 20}); do {step}; done; echo full; sleep {seconds}"


def test_build_evicts_database(labs: Labs, work: Path) -> None:
    """Applications keep running when a build needs more memory than the node has left."""
    # With a second node, the build could run there.
    (host,) = labs.lan(1).hosts
    cluster = install([host])
    total_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MIB
    reserved = f"memory={total_mib - ALLOCATABLE_MIB}Mi"
    host.start("agent", *host.join_flags(), "--system-reserved", reserved)
    wait_until(lambda: cluster.is_node_ready(host.name), "the node is ready", 90)

    app = create_project(cluster, work)
    namespace = app.namespace
    spec = pod_spec(hold_memory(500, 3600), {"image": reference(app, images.BOX)})
    namespace.apply(deployment("db", spec))
    (database,) = wait_until(lambda: app.pod_names("db"), "the database has a pod")
    namespace.wait_until_running(database)
    wait_until(lambda: "full" in namespace.logs(database), "the database holds its memory", 90, 1)

    build(app, f"FROM box:1\nRUN {hold_memory(340, 20)}\n", check=False)

    status = namespace.pod(database)["status"]
    assert status["phase"] == "Running", namespace.describe(database)
    assert status["containerStatuses"][0]["restartCount"] == 0
    assert "memory-pressure" not in json.dumps(cluster.api.items("/api/v1/nodes"))
