"""Both nodes of a busy database are drained in turn, as for a kernel update.

That must not copy the volume again (longhorn#5495).
"""

import time

import pytest

from lab.hosts import Labs
from lab.installation import install
from trials.replicas.byte_counter import ByteCounter
from trials.replicas.claims import REPLICATED
from trials.replicas.files import DISK_MIB, ReplicaFile, needs_e2fsprogs
from trials.replicas.postgres import Postgres, Writer, load_postgres_image, needs_postgres
from trials.replicas.workloads import uncordon

pytestmark = [pytest.mark.timed, needs_e2fsprogs, needs_postgres]

# A full copy would send at least this much.
RANDOM_MIB = 40
MAX_OUTAGE_SECONDS = 10


def test_drain(labs: Labs) -> None:
    """A drain loses no commit, interrupts for at most 10 s, and leaves a replica on the node."""
    lab = labs.lan(2, disk_mib=DISK_MIB)
    entry, other = lab.hosts
    cluster = install([entry], lab.hosts)
    load_postgres_image(lab.hosts)
    database = Postgres(cluster.create_namespace(), other, REPLICATED)
    database.workload.write("incompressible", RANDOM_MIB)
    database.claim.wait_until_protected()
    ReplicaFile(entry, database.claim).wait_for_row("incompressible")

    outages = {}
    for name, client in [("orlop", cluster.orlop), ("kubectl", cluster.kubectl)]:
        primary, replica = (lab[node] for node in database.claim.wait_until_protected())
        counter = ByteCounter(primary)
        with Writer(database, entry) as writer, database.start_load(primary):
            started = writer.wait_for_commit(primary).time
            time.sleep(3)
            client("drain", primary.name, "--ignore-daemonsets")
            writer.wait_for_commit(replica)
            outages[name] = writer.longest_gap(started)

        database.claim.wait_until_protected(replica=primary.name)
        sent_bytes = counter.read()
        print(f"{name} drain: away for {outages[name]:.1f} s; {sent_bytes >> 10} KiB sent")
        assert database.missing(replica, writer.commits) == []
        assert sent_bytes < RANDOM_MIB << 20
        database.assert_intact(replica)
        uncordon(cluster, primary.name)

    assert database.claim.events("SwitchedOver")
    assert database.claim.events("FailedOver") == []
    assert max(outages.values()) <= MAX_OUTAGE_SECONDS, outages
