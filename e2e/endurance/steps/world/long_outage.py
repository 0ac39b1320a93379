"""A host is off or cut off until its volumes have failed over automatically, and then returns."""

import time

import backups
import faults
import replicas
from lab.hosts import Host

EXCLUDES = ["everything"]
WEIGHT = 6
# The functions that take the host away, and bring it back.
FAULTS = {
    "power-cut": (Host.power_off, Host.power_on),
    "partition": (faults.disconnect, faults.connect),
}


def choose(team, random):
    return {**faults.choose_host(team, random), "fault": random.choice(list(FAULTS))}


def precondition(team, host, fault):
    claims = [claim for claim in replicas.usable(team, host) if team.replicas[claim]["isAutomatic"]]
    can_fail_over = (
        bool(claims)
        and faults.has_all_data(team, host, claims)
        and team.cluster.has_quorum(without=host)
    )
    return faults.is_only_fault(team, host) and can_fail_over


def run(team, host, fault):
    stop, start = FAULTS[fault]
    faults.take_away(team, host, f"{host} is gone ({fault})", stop)

    # Only the new primaries have these writes, which must survive the return.
    team.wait_for_clients()
    time.sleep(backups.WRITING_SECONDS)
    faults.end_absence(team)
    faults.regain(team, host)
    start(team.lab[host])
