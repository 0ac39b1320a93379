"""A host runs on without its network for a time."""

import faults

EXCLUDES = ["hosts"]
choose = faults.choose_time
precondition = faults.is_only_fault


def run(team, host, seconds):
    faults.interrupt(
        team, host, f"{host} is cut off", faults.disconnect, int(seconds) + 3, faults.connect
    )
