"""What crosses the network while a volume is idle, and after restarts.

Neither a restart (longhorn#13914) nor a reboot (longhorn#1940) may begin a full copy. A primary
that reboots stays the primary (drbd#97).
"""

import signal
import time
from pathlib import Path

from lab.hosts import Host, Lab
from lab.installation import install
from lab.waiting import eventually, wait_until
from trials.replicas.byte_counter import ByteCounter
from trials.replicas.files import ReplicaFile, needs_e2fsprogs, volume_directory
from trials.replicas.workloads import IDLE_COMMAND, cordon, start_workload, write_script

DATA_MIB = 40
# One MiB of changes, the journal, and hashes.
MAX_CATCH_UP_BYTES = 5 << 20
IDLE_SECONDS = 10
MAX_IDLE_BYTES = 8 << 10


@needs_e2fsprogs
def test_traffic(lab: Lab) -> None:
    """An idle volume sends only confirmations. After a restart, only changed blocks are sent."""
    server, primary, replica = lab.hosts
    namespace = install([server], lab.hosts).create_namespace()
    cordon(namespace.cluster, server.name)

    # The first copy shows that the counter sees the replication.
    counter = ByteCounter(primary)
    workload = start_workload(namespace, primary.name)
    workload.write("first", DATA_MIB)
    workload.claim.wait_until_protected()
    replica_file = ReplicaFile(replica, workload.claim)
    replica_file.wait_for_row("first")
    assert counter.read() > DATA_MIB << 20

    assert_becomes_idle(primary, replica)
    assert workload.claim.status().get("state") == "current"

    for role, host in [("primary", primary), ("replica", replica)]:
        for how in (signal.SIGTERM, signal.SIGKILL):
            row = f"{role}-{how.name}"
            counter = ByteCounter(primary)
            host.stop("agent", how)
            write_without_agent(primary, row)
            host.start("agent")
            assert_catches_up_cheaply(replica_file, row, counter)

    for role, host, peer in [("replica", replica, primary), ("primary", primary, replica)]:
        row = f"{role}-reboot"
        counter = ByteCounter(peer)
        host.reboot()
        host.start_again()
        write_without_agent(primary, row)
        assert_catches_up_cheaply(replica_file, row, counter)

    assert workload.claim.wait_until_protected() == (primary.name, replica.name)
    workload.assert_moves_intact(replica.name)


def write_without_agent(host: Host, row: str) -> None:
    """Writes a row and 1 MiB to the volume, through the root directory of the pod's process."""
    pid = wait_until(
        lambda: host.run("pgrep", "-xf", IDLE_COMMAND, check=False).stdout.strip(), "the pod runs"
    )
    host.shell(write_script(f"/proc/{pid}/root/data", row, mebibytes=1))


def assert_catches_up_cheaply(replica_file: ReplicaFile, row: str, counter: ByteCounter) -> None:
    replica_file.wait_for_row(row)

    sent_bytes = counter.read()
    print(f"{row}: {sent_bytes >> 10} KiB sent after 1 of {DATA_MIB} MiB had changed")
    assert sent_bytes <= MAX_CATCH_UP_BYTES, row


def assert_becomes_idle(primary: Host, replica: Host) -> None:
    # ext4 writes some metadata late, so the first periods may not be idle.
    for attempt in eventually(3 * IDLE_SECONDS):
        with attempt:
            times_before = modification_times(primary, replica)
            counter = ByteCounter(primary)
            time.sleep(IDLE_SECONDS)

            sent_bytes = counter.read()
            assert sent_bytes <= MAX_IDLE_BYTES
            assert modification_times(primary, replica) == times_before
    print(f"idle for {IDLE_SECONDS} s: {sent_bytes} bytes sent")


def modification_times(*hosts: Host) -> dict[Path, int]:
    """Returns when each volume, each replica and each file of their bookkeeping was written."""
    paths = []
    for volumes in map(volume_directory, hosts):
        for directory in (volumes, *volumes.parent.glob("replica*")):
            paths += [directory, *directory.rglob("*")]
    return {path: path.stat().st_mtime_ns for path in paths}
