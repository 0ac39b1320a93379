"""Two equal databases on one node get the full load in turns. Only one database has a replica.

A round has three runs: without a replica, with a replica, and during a full check of both copies.
The test has 3 rounds, or ORLOP_TRIAL_PGBENCH_ROUNDS.
"""

import os
import re
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from lab.hosts import Host, Labs
from lab.installation import install
from lab.waiting import wait_until
from trials.replicas.claims import REPLICATED
from trials.replicas.postgres import NODE_PORT, Postgres, load_postgres_image, needs_postgres

pytestmark = [pytest.mark.timed, needs_postgres]

ROUNDS = int(os.environ.get("ORLOP_TRIAL_PGBENCH_ROUNDS", "3"))
PGBENCH_FLAGS = ["--no-vacuum", "--skip-some-updates", "--client=4", "--time=9", "--log"]
# Further data in the replicated volume, so that a check spends its time reading.
BALLAST_MIB = 300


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


def measure_during_checks(database: Postgres, entry: Host) -> Measurement:
    """Measures while one check follows the other. No check may take a write for damage."""
    claim = database.claim
    with ThreadPoolExecutor() as executor:
        measurement = executor.submit(measure, database, entry)
        while not measurement.done():
            claim.namespace.orlop("volume", "check", claim.name)

    assert claim.events("VolumeRepaired") == []
    return measurement.result()


@pytest.mark.timeout(1800 + 60 * ROUNDS)
def test_pgbench(labs: Labs) -> None:
    """pgbench keeps 0.9 of its rate with a replica, and 0.8 during a check. It never stalls."""
    # The hosts have no disks of their own, because a second loop device would distort the rates.
    server, primary, other = labs.lan().hosts
    namespace = install([server], [server, primary, other]).create_namespace()
    load_postgres_image([primary])
    plain = Postgres(namespace, primary, {}, "plain", NODE_PORT + 1)
    replicated = Postgres(namespace, primary, REPLICATED)
    replicated.workload.write("ballast", BALLAST_MIB)
    written = time.monotonic()
    replicated.claim.wait_until_protected()

    def has_ballast() -> bool:
        age = time.monotonic() - written
        lag = replicated.claim.status().get("lagSeconds")
        return lag is not None and lag + 1 < age

    wait_until(has_ballast, "the replica has the ballast", 120, interval=2)

    runs: dict[str, list[Measurement]] = {"replicated": [], "plain": [], "checked": []}
    order = list(runs)
    for _ in range(ROUNDS):
        for name in order:
            if name == "plain":
                runs[name].append(measure(plain, primary))
                continue

            method = measure_during_checks if name == "checked" else measure
            runs[name].append(method(replicated, primary))
            # A replica that falls behind would cost less than a replica that works.
            assert replicated.claim.status().get("state") == "current"
            # The last copy must not slow the next run down.
            time.sleep(3)
        order = [*order[1:], order[0]]

    totals = {name: sum(run.rate for run in runs[name]) for name in runs}
    ratios = {name: totals[name] / totals["plain"] for name in runs}
    for name in runs:
        print(f"{name}: ratio {ratios[name]:.2f} of {runs[name]}")
    assert ratios["replicated"] >= 0.9
    assert ratios["checked"] >= 0.8
    assert max(run.longest_seconds for run in runs["replicated"] + runs["checked"]) <= 1
