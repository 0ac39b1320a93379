"""How long a busy database with automatic failover is away when its disk or its host fails."""

import time
from collections.abc import Callable

import pytest

from lab import faults
from lab.hosts import Host, Lab
from lab.installation import install_everywhere
from trials.replicas.claims import AUTOMATIC_FAILOVER
from trials.replicas.files import needs_e2fsprogs
from trials.replicas.postgres import Postgres, Writer, load_postgres_image, needs_postgres

pytestmark = [pytest.mark.timed, needs_e2fsprogs, needs_postgres]

MAX_LOSS_SECONDS = 10


@pytest.mark.parametrize(
    ("fault", "primary_name", "role", "max_seconds"),
    [
        pytest.param(faults.fail_disk, "host-2", "agent", 20, id="disk-error"),
        # The first server is the leader, and runs the controllers.
        pytest.param(faults.fail_disk, "host-1", "agent", 20, id="disk-error-of-leader"),
        pytest.param(faults.fail_disk, "host-1", "server", 20, id="disk-error-of-server"),
        pytest.param(Host.power_off, "host-2", "agent", 52, id="power-cut"),
    ],
)
def test_failover_time(
    lab: Lab, fault: Callable[[Host], None], primary_name: str, role: str, max_seconds: int
) -> None:
    """The database commits on the node of its replica in time, and is intact."""
    primary = lab[primary_name]
    entry = lab.hosts[-1]
    install_everywhere(lab.hosts, role)
    load_postgres_image(lab.hosts)
    database = Postgres(entry.cluster().create_namespace(), primary, AUTOMATIC_FAILOVER)
    replica = lab[database.claim.wait_until_protected(standby=True).replica]

    with Writer(database, entry) as writer, database.start_load(primary):
        writer.wait_for_commit(primary, since=time.time() + MAX_LOSS_SECONDS + 1)
        fault(primary)
        first_commit = writer.wait_for_commit(replica, timeout=120)

    failed_at = writer.commits_on(primary)[-1].time
    outage = first_commit.time - failed_at
    missing = database.missing(replica, writer.commits)
    print(f"away for {outage:.1f} s; {len(missing)} commits lost")

    database.assert_intact(replica)
    assert all(commit.time > failed_at - MAX_LOSS_SECONDS for commit in missing)
    assert round(outage) <= max_seconds
