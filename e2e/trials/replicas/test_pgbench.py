"""Two equal databases on one node get the full load in turns. Only one database has a replica.

The test compares 3 pairs of runs, or ORLOP_TRIAL_PGBENCH_ROUNDS.
"""

import os
import re
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from lab.hosts import Host, Labs
from lab.installation import install
from trials.replicas.claims import REPLICATED
from trials.replicas.postgres import NODE_PORT, Postgres, load_postgres_image, needs_postgres

pytestmark = [pytest.mark.timed, needs_postgres]

ROUNDS = int(os.environ.get("ORLOP_TRIAL_PGBENCH_ROUNDS", "3"))
PGBENCH_FLAGS = ["--no-vacuum", "--skip-some-updates", "--client=4", "--time=9", "--log"]


class Measurement(NamedTuple):
    # Transactions per second.
    rate: int
    # Duration of the longest transaction.
    longest_seconds: float


def measure(database: Postgres, entry: Host) -> Measurement:
    with tempfile.TemporaryDirectory() as folder:
        result = database.client(entry, "pgbench")(*PGBENCH_FLAGS, cwd=Path(folder))
        (log,) = Path(folder).iterdir()
        microseconds = max(int(line.split()[2]) for line in log.read_text().splitlines())

    (rate,) = re.findall(r"tps = (\d+)", result.stdout)
    return Measurement(int(rate), microseconds / 1e6)


@pytest.mark.timeout(1800 + 60 * ROUNDS)
def test_pgbench(labs: Labs) -> None:
    """With a replica, pgbench keeps 0.9 of its rate, and no transaction takes more than 1 s."""
    # The hosts have no disks of their own, because a second loop device would distort the rates.
    server, primary, other = labs.lan().hosts
    namespace = install([server], [server, primary, other]).create_namespace()
    load_postgres_image([primary])
    plain = Postgres(namespace, primary, {}, "plain", NODE_PORT + 1)
    replicated = Postgres(namespace, primary, REPLICATED)
    replicated.claim.wait_until_protected()

    runs: dict[Postgres, list[Measurement]] = {plain: [], replicated: []}
    order = [replicated, plain]
    for _ in range(ROUNDS):
        for database in order:
            runs[database].append(measure(database, primary))
            if database is replicated:
                # A replica that falls behind would cost less than a replica that works.
                assert database.claim.status().get("state") == "current"
                # The last copy must not slow the other database down.
                time.sleep(3)
        order.reverse()

    ratio = sum(run.rate for run in runs[replicated]) / sum(run.rate for run in runs[plain])
    print(f"with a replica: {runs[replicated]}; without: {runs[plain]}; ratio: {ratio:.2f}")
    assert ratio >= 0.9
    assert max(run.longest_seconds for run in runs[replicated]) <= 1
