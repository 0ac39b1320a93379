"""A host can send only 5 Mbit/s for a time, like a host at home."""

import time

import faults
from lab.faults import narrow_uplink

EXCLUDES = ["hosts"]
choose = faults.choose_stall
precondition = faults.is_only_fault


def run(team, host, seconds):
    # No request may fail, but replicas may fall behind.
    team.history.add_problem(f"the uplink of {host} is narrow")
    with narrow_uplink([team.lab[host]], megabits=5):
        time.sleep(int(seconds))
