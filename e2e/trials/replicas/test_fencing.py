"""A primary that is cut off still has clients on its side of the partition.

Neither the primary nor its replica may seem healthy then (linstor-server#75).
"""

import re
import signal
import time

import pytest

from lab import faults
from lab.api import Object
from lab.cluster import Cluster
from lab.hosts import Lab
from lab.installation import install, wait_until_lost
from lab.waiting import eventually, wait_until
from trials.replicas.claims import AUTOMATIC_FAILOVER, REPLICATED, wait_for_finding
from trials.replicas.files import needs_e2fsprogs
from trials.replicas.postgres import Postgres, Writer, load_postgres_image, needs_postgres
from trials.replicas.workloads import cordon

pytestmark = [pytest.mark.timed, needs_e2fsprogs, needs_postgres]

# Time in which a host that has booted would serve.
BOOT_SECONDS = 25
# Longer than a lease.
OUTAGE_SECONDS = 40
MAX_GAP_SECONDS = 3


def start_protected_database(lab: Lab, cluster: Cluster, annotations: Object) -> Postgres:
    """Starts a database on the second host, with its replica on the third host."""
    entry, primary, replica = lab.hosts
    cordon(cluster, entry.name)
    load_postgres_image([primary, replica])
    database = Postgres(cluster.create_namespace(), primary, annotations)
    database.claim.wait_until_protected(standby=annotations == AUTOMATIC_FAILOVER)
    return database


def test_automatic(lab: Lab) -> None:
    """A cut-off primary stops writing before its replica starts: without an agent, and rebooted."""
    entry, primary, replica = lab.hosts
    cluster = install(lab.hosts, lab.hosts)
    database = start_protected_database(lab, cluster, AUTOMATIC_FAILOVER)

    with Writer(database, primary) as inside, Writer(database, entry) as outside:
        inside.wait_for_commit(primary)
        time.sleep(4)
        with faults.cut_off(primary):
            cut_time = time.time()
            primary.stop("agent", signal.SIGKILL)
            # The client still writes, so only the end of the lease can stop it.
            inside.wait_for_commit(primary, since=time.time(), timeout=10)

            takeover_time = outside.wait_for_commit(replica, timeout=120).time
            time.sleep(3)
            last_write_time = inside.commits_on(primary)[-1].time
            print(f"the primary accepted writes for {last_write_time - cut_time:.1f} s")
            print(f"the replica accepted writes after {takeover_time - cut_time:.1f} s")
            assert last_write_time < takeover_time

            primary.reboot()
            primary.start("server")
            primary.start("agent")
            time.sleep(BOOT_SECONDS)
            assert inside.commits_on(primary, since=takeover_time) == []

        inside.wait_for_commit(replica)
        wait_for_finding(cluster, "ReplicaDiverged")
        assert inside.commits_on(primary, since=takeover_time) == []

    since_takeover = inside.commits_on(replica) + outside.commits_on(replica)
    assert database.missing(replica, since_takeover) == []


def test_manual(lab: Lab) -> None:
    """A primary boots and serves without a server.

    After a manual failover, it stops at its first contact with a server, and keeps its writes.
    """
    entry, primary, replica = lab.hosts
    cluster = install([entry], lab.hosts)
    database = start_protected_database(lab, cluster, REPLICATED)

    with Writer(database, primary) as inside, Writer(database, entry) as outside:
        inside.wait_for_commit(primary)
        time.sleep(5)
        with faults.cut_off(primary):
            primary.power_off()
            boot_time = time.time()
            primary.power_on()
            primary.start_again()
            first = inside.wait_for_commit(primary, since=boot_time)
            print(f"without a server, the primary serves {first.time - boot_time:.1f} s after boot")

            wait_until_lost(cluster, primary)
            for attempt in eventually(20, interval=2):
                with attempt:
                    assert database.claim.status().get("state") in ("behind", "unknown")
            cluster.orlop("volume", "failover", primary.name)
            outside.wait_for_commit(replica)

        wait_until(lambda: cluster.is_node_ready(primary.name), "the former primary is ready")
        contact_time = time.time()
        inside.wait_for_commit(replica)
        assert inside.commits_on(primary, since=contact_time + MAX_GAP_SECONDS) == []

    # The kept file has the commits that the failover has lost.
    assert database.missing(replica, inside.commits_on(primary))
    number = re.findall(r"--file (\d+)", wait_for_finding(cluster, "ReplicaDiverged"))[0]
    database.claim.namespace.orlop("volume", "recover", "data", "--file", number)
    with Writer(database, replica) as writer:
        wait_until(lambda: writer.commits, "the kept file takes a commit", details=database.log)
    assert database.missing(replica, inside.commits_on(primary)) == []


def test_undisturbed(lab: Lab) -> None:
    """With automatic failover, the loss of the quorum or of the replica interrupts nothing.

    Without a quorum, DRBD refuses to have a primary (drbd-reactor#1).
    """
    _, primary, replica = lab.hosts
    cluster = install(lab.hosts, lab.hosts)
    database = start_protected_database(lab, cluster, AUTOMATIC_FAILOVER)

    with Writer(database, primary) as writer:
        writer.wait_for_commit(primary)
        for host in (primary, replica):
            host.stop("server", signal.SIGKILL)
        assert_keeps_writing(writer, "without a quorum")

        for host in (primary, replica):
            host.start("server")
        wait_until(lambda: cluster.orlop("get", "nodes", check=False).ok, "the quorum returns")
        database.claim.wait_until_protected(standby=True)
        replica.power_off()
        assert_keeps_writing(writer, "without the replica")

    status = database.claim.status()
    assert status.get("state") != "current"
    assert not status.get("isAutomatic")
    assert database.missing(primary, writer.commits) == []


def assert_keeps_writing(writer: Writer, situation: str) -> None:
    started = time.time()
    time.sleep(OUTAGE_SECONDS)

    gap = writer.longest_gap(started)
    print(f"{situation}, the longest time between two commits is {gap:.1f} s")
    assert gap <= MAX_GAP_SECONDS, writer.last_error
