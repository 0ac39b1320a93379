"""The primary cannot use its volume, but its host keeps running (ganeti#846)."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from lab import faults
from lab.commands import run
from lab.hosts import Host, Lab
from lab.installation import install, install_everywhere
from lab.waiting import wait_until
from trials.replicas.claims import AUTOMATIC_FAILOVER, Claim
from trials.replicas.files import ReplicaFile, needs_e2fsprogs, volume_directory
from trials.replicas.workloads import IDLE_COMMAND, Workload, start_workload

pytestmark = needs_e2fsprogs

WRITER = "while sleep 1; do date | dd of=/data/now conv=fsync || exit 1; done"
ROW = "before-the-fault"
BLOCK_BYTES = 4096
# Longer than the lag at which a standby ends.
STALL_SECONDS = 20


def replicate_row(lab: Lab, workload: Workload) -> str:
    """Writes `ROW`, and returns the node of the standby as soon as that has the row."""
    workload.write(ROW)
    replica = workload.claim.wait_until_protected(standby=True).replica
    ReplicaFile(lab[replica], workload.claim).wait_for_row(ROW)
    return replica


def assert_handed_over(workload: Workload, replica: str, cause: str) -> None:
    """Asserts that the pod finds its data on the replica's node, and that an event says why."""
    claim = workload.claim
    what = f"{workload.name} runs on {replica}"
    wait_until(lambda: workload.running_pod(replica), what, 110, details=claim.describe)
    assert workload.shell(f"cat /{workload.name}/row") == ROW

    (event,) = wait_until(lambda: claim.events("FailedOver"), "the claim has its event")
    assert cause in event


def volume_file(host: Host, claim: Claim) -> Path:
    return volume_directory(host) / f"{claim.volume_name()}.ext4"


def mount_point(host: Host, claim: Claim) -> Path:
    """Returns a directory at which a host has mounted a volume."""
    file_name = volume_file(host, claim).name
    for line in Path(f"/proc/{host.pid}/mounts").read_text().splitlines():
        device, path, *_ = line.split()
        backing = Path("/sys/block", Path(device).name, "loop/backing_file")
        if device.startswith("/dev/loop") and file_name in backing.read_text():
            return host.path(Path(path))
    raise AssertionError(f"{host.name} has not mounted {file_name}")


@pytest.mark.parametrize(
    ("role", "fault", "script"),
    [
        pytest.param("agent", faults.fail_disk, WRITER, id="agent-errors"),
        pytest.param("server", faults.turn_disk_read_only, IDLE_COMMAND, id="server-read-only"),
    ],
)
def test_disk_fails(lab: Lab, role: str, fault: Callable[[Host], None], script: str) -> None:
    """With automatic failover, the application moves to the node of its replica."""
    primary = lab.hosts[1]
    namespace = install_everywhere(lab.hosts, role).create_namespace()
    workload = start_workload(
        namespace, primary.name, annotations=AUTOMATIC_FAILOVER, script=script
    )
    replica = replicate_row(lab, workload)

    # The server on that disk may have been the leader.
    fault(primary)
    wait_until(
        lambda: namespace.kubectl("annotate", "pvc/data", "probe=1", check=False).ok,
        "the other servers accept a write",
    )

    assert_handed_over(workload, replica, "its disk has failed")


def test_volume_fails(lab: Lab) -> None:
    """An idle volume that fails on a sound disk moves alone. A stalled disk moves nothing."""
    primary = lab.hosts[1]
    namespace = install(lab.hosts, lab.hosts).create_namespace()
    workloads = [
        start_workload(namespace, primary.name, name, AUTOMATIC_FAILOVER, size="128Mi")
        for name in ("stopped", "deleted", "truncated", "unmountable")
    ]
    stopped, deleted, truncated, unmountable = workloads

    stopped.claim.wait_until_protected(standby=True)
    with faults.hung_disk(primary):
        time.sleep(STALL_SECONDS)
    replicas = {workload: replicate_row(lab, workload) for workload in workloads}
    assert all(workload.running_pod(primary.name) for workload in workloads)

    faults.stop_file_system(mount_point(primary, stopped.claim))
    volume_file(primary, deleted.claim).unlink()
    os.truncate(volume_file(primary, truncated.claim), 1 << 20)
    assert_handed_over(stopped, replicas[stopped], "file system")
    assert_handed_over(deleted, replicas[deleted], "missing")
    assert_handed_over(truncated, replicas[truncated], "truncated")
    assert unmountable.running_pod(primary.name)

    # The second block has the group descriptors. The journal must have no copy of that block.
    for action in ("--freeze", "--unfreeze"):
        run("fsfreeze", action, mount_point(primary, unmountable.claim))
    unmountable.claim.wait_until_protected(standby=True)
    primary.reboot()
    with volume_file(primary, unmountable.claim).open("r+b") as file:
        os.pwrite(file.fileno(), bytes(BLOCK_BYTES), BLOCK_BYTES)
        os.fsync(file.fileno())
    primary.start_again()
    assert_handed_over(unmountable, replicas[unmountable], "not mount")
