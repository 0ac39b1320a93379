"""A host loses power, and all that it has not synced, and starts again."""

import faults
from lab.hosts import Host

EXCLUDES = ["hosts"]
WEIGHT = 2
choose = faults.choose_time
precondition = faults.is_only_fault


def run(team, host, seconds):
    faults.interrupt(team, host, f"{host} loses power", Host.power_off, seconds, Host.power_on)
