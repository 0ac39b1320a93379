"""The host of a busy database loses power, again and again.

Its pod must not stay Terminating (longhorn#5937), and the host that returns must not leave two
copies that disagree (hwameistor#332). The test cuts the power twice, or ORLOP_TRIAL_POWER_CUTS
times. Each round takes about 100 seconds.
"""

import datetime
import os
import random
import re
import time

import pytest

from lab import faults
from lab.hosts import Lab
from lab.installation import install
from lab.waiting import wait_until
from trials.replicas.claims import AUTOMATIC_FAILOVER, Claim, wait_for_finding
from trials.replicas.files import ReplicaFile, needs_e2fsprogs
from trials.replicas.postgres import Postgres, Writer, load_postgres_image, needs_postgres
from trials.replicas.workloads import cordon
from trials.storage.database import kept_files

pytestmark = [pytest.mark.timed, needs_e2fsprogs, needs_postgres]

ROUNDS = int(os.environ.get("ORLOP_TRIAL_POWER_CUTS", "2"))
MAX_OUTAGE_SECONDS = 90
MAX_LOSS_SECONDS = 10


@pytest.mark.timeout(1800 + 300 * ROUNDS)
def test_power_cuts(lab: Lab) -> None:
    """After a power cut, the database answers within 90 s, is intact, and lacks at most 10 s.

    An event says since when commits may be missing. The former primary keeps its file, and becomes
    the standby.
    """
    with faults.distance(lab.hosts, round_trip_ms=20):
        # The first host never loses power, so that the clients need only one address.
        entry, *holders = lab.hosts
        cluster = install(lab.hosts, lab.hosts)
        cordon(cluster, entry.name)
        load_postgres_image(holders)
        database = Postgres(cluster.create_namespace(), holders[0], AUTOMATIC_FAILOVER)

        for _ in range(ROUNDS):
            check_power_cut(lab, database)
            delete_kept_file(database.claim)
        database.claim.wait_until_protected(standby=True)


def check_power_cut(lab: Lab, database: Postgres) -> None:
    primary, replica = (lab[node] for node in database.claim.wait_until_protected(standby=True))
    replica_file = ReplicaFile(replica, database.claim)
    earlier_events = database.claim.events("FailedOver")

    with Writer(database, lab.hosts[0]) as writer:
        with database.start_load(primary):
            writer.wait_for_commit(primary)
            # Longer than the permitted loss, and until any moment between two copies.
            time.sleep(MAX_LOSS_SECONDS + random.uniform(1, 4))
            cut_time = time.time()
            primary.power_off()

        # By now, the replica has applied what it had received, and is not yet in use.
        time.sleep(5)
        replica_file.assert_consistent()
        outage = writer.wait_for_commit(replica, timeout=MAX_OUTAGE_SECONDS + 30).time - cut_time
    primary.power_on()
    primary.start_again()

    missing = database.missing(replica, writer.commits)
    loss = max(0, cut_time - missing[0].time) if missing else 0
    announced = announced_loss_time(database.claim, earlier_events)
    print(f"away for {outage:.1f} s; {len(missing)} commits of {loss:.1f} s lost")
    print(f"the event announces a loss of {cut_time - announced:.1f} s")

    database.assert_intact(replica)
    if missing:
        assert missing == writer.commits_on(primary)[-len(missing) :]
        assert announced <= missing[0].time
    assert outage <= MAX_OUTAGE_SECONDS
    assert loss <= MAX_LOSS_SECONDS


def announced_loss_time(claim: Claim, earlier_events: list[str]) -> float:
    """Returns the Unix time since which the latest event FailedOver says that writes are lost."""
    messages = wait_until(
        lambda: [text for text in claim.events("FailedOver") if text not in earlier_events],
        "the failover has an event",
    )
    timestamp = re.search(r"since (\d{4}-\S+Z)", " ".join(messages))
    assert timestamp, messages
    return datetime.datetime.fromisoformat(timestamp[1]).timestamp()


def delete_kept_file(claim: Claim) -> None:
    """Runs the command that `orlop status` advises for the file of a former primary."""
    cluster = claim.namespace.cluster
    finding = wait_for_finding(cluster, "ReplicaDiverged")
    command = re.search(r"`orlop (volume recover [^`]* --delete)`", finding)
    assert command, finding

    cluster.orlop(*command[1].split())
    assert kept_files(claim.namespace, claim.name) == []
