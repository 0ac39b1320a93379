"""An agent restarts after its Node was deleted."""

import signal
import time

from lab.hosts import Host, Labs
from lab.installation import install
from lab.manifests import pod
from lab.waiting import assert_becomes, wait_until
from trials.security.intruders import wireguard_peers

COMMAND = "sleep 601"


def is_container_running(host: Host) -> bool:
    return host.run("pgrep", "-xf", COMMAND, check=False).ok


def test_deleted_node_restarts(labs: Labs) -> None:
    """It stops the containers of its deleted pods, whose replacements may use the same data."""
    # Only the server and the deleted node take part.
    server, worker = labs.lan(2).hosts
    cluster = install([server], [worker])
    namespace = cluster.create_namespace()
    namespace.apply(pod("app", f"exec {COMMAND}", nodeName=worker.name))
    wait_until(lambda: is_container_running(worker), "the container runs")

    cluster.orlop("delete", "node", worker.name)
    wait_until(lambda: worker.name not in wireguard_peers(cluster), "the key is revoked")
    # The host gets time to save its empty list of peers.
    time.sleep(3)
    worker.stop("agent", signal.SIGKILL)
    namespace.orlop("delete", "pod", "app", "--force", "--grace-period=0", "--ignore-not-found")
    assert is_container_running(worker)

    worker.start("agent")
    assert_becomes(lambda: is_container_running(worker), False, timeout=30)
