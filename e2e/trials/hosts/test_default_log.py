"""What an administrator finds in the log of a node, without having raised its level."""

import time

import pytest

from lab import manifests
from lab.hosts import Host, Labs
from lab.installation import install
from lab.waiting import assert_stays, eventually
from trials.replicas.workloads import start_workload


def assert_logged(host: Host, *parts: str) -> None:
    """Asserts that the agent logs a line with all these parts."""
    for attempt in eventually(timeout=120):
        with attempt:
            log = host.log("agent")
            assert any(all(part in line for part in parts) for line in log.splitlines()), log


@pytest.mark.gate
def test_restarts_and_full_copies_are_explained(labs: Labs) -> None:
    lab = labs.lan()
    server, node, _ = lab.hosts
    namespace = install([server], lab.hosts).create_namespace()

    command = ["sh", "-c", "echo the queue is stuck; exit 1"]
    probe = {"exec": {"command": command}, "failureThreshold": 1, "timeoutSeconds": 30}
    namespace.apply(manifests.pod("stuck", container={"livenessProbe": probe}, nodeName=node.name))
    namespace.apply(manifests.pod("crashing", "exit 3", nodeName=node.name))
    workload = start_workload(namespace, node.name)

    assert_logged(node, "crashing", "restarting a container", "exited with code 3")
    assert_logged(node, "stuck", "restarting a container", "liveness", "the queue is stuck")

    volume = workload.claim.volume_name()
    assert_logged(node, volume, "starting a full copy", "the replica is new")
    assert_logged(node, volume, "finished the full copy")


def test_idle_cluster_logs_nothing(labs: Labs) -> None:
    """Three servers with a pod and a replicated volume are silent, also in their periodic work."""
    lab = labs.lan()
    namespace = install(lab.hosts, server_flags=["--enable-agent"]).create_namespace()
    start_workload(namespace, lab.hosts[0].name).claim.wait_until_protected()

    def logs() -> list[list[str]]:
        return [host.log("server").splitlines() for host in lab.hosts]

    # The last lines of the start may still be on their way to the files.
    time.sleep(5)
    assert_stays(logs, logs(), seconds=130, interval=5)
