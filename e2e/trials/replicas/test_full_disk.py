"""Another program fills the disk of a node with a volume and a replica (longhorn#10718)."""

import time

from lab.hosts import Host, Lab
from lab.installation import install
from lab.waiting import eventually
from trials.replicas.files import DISK_MIB, ReplicaFile, needs_e2fsprogs
from trials.replicas.workloads import cordon, start_workload


def fill_disk(host: Host) -> None:
    """Fills the disk, and then also takes the space that Orlop frees in response."""
    host.run("fallocate", "-l", f"{DISK_MIB}M", host.data / "filler-1", check=False)
    time.sleep(2)
    result = host.shell(f"head -c {DISK_MIB}M /dev/zero >{host.data}/filler-2", check=False)
    assert "No space left" in result.output
    host.run("sync", "-f", host.data)


@needs_e2fsprogs
def test_full_disk(lab: Lab) -> None:
    """Both volumes stay writable, and the volume on the full disk is still replicated.

    The replica on the full disk stays intact, is shown as behind, and catches up later.
    """
    server, healthy, full = lab.hosts
    namespace = install([server], lab.hosts).create_namespace()
    cordon(namespace.cluster, server.name)
    incoming = start_workload(namespace, healthy.name, "incoming")
    # Disk pressure evicts pods of a lower priority, with or without a replica.
    outgoing = start_workload(
        namespace, full.name, "outgoing", priorityClassName="system-node-critical"
    )
    incoming_replica = ReplicaFile(full, incoming.claim)
    outgoing_replica = ReplicaFile(healthy, outgoing.claim)
    for workload, replica in [(incoming, incoming_replica), (outgoing, outgoing_replica)]:
        workload.write("before")
        workload.claim.wait_until_protected()
        replica.wait_for_row("before")

    fill_disk(full)
    incoming.write("during", mebibytes=16)
    outgoing.write("during", mebibytes=4)
    outgoing_replica.wait_for_row("during")

    for attempt in eventually(40, interval=2):
        with attempt:
            assert incoming.claim.status().get("state") in ("behind", "unknown")
    incoming_replica.assert_consistent()
    assert incoming_replica.row() == "before"

    incoming.write("after")
    full.shell(f"rm -f {full.data}/filler-*")
    incoming_replica.wait_for_row("after")
    incoming.claim.wait_until_protected()
