"""Each sync of Orlop on a host takes 0.7 seconds for a time."""

import time

import faults
from lab.faults import slow_disk

EXCLUDES = ["hosts"]
choose = faults.choose_stall


def precondition(team, host, **_):
    return faults.is_only_fault(team, host) and team.cluster.hosts[host].disk == "slow"


def run(team, host, seconds):
    # A request that syncs several times can take longer than its client waits.
    reason = f"the disk of {host} is slow"
    team.history.allow_outage(team.cluster.clients_that_need(host), reason)
    team.history.add_problem(reason)

    with slow_disk([team.lab[host]], milliseconds=700):
        time.sleep(int(seconds))
