"""A host shuts down in an orderly way, as for a new kernel, and starts again."""

import faults
from lab.hosts import Host

EXCLUDES = ["hosts"]
choose = faults.choose_time
precondition = faults.is_only_fault


def run(team, host, seconds):
    faults.interrupt(team, host, f"{host} reboots", Host.shut_down, seconds, Host.power_on)
