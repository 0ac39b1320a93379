"""The disk of a host finishes no write for a time, as network storage does."""

import faults
from lab.faults import set_disk_frozen

EXCLUDES = ["hosts"]
choose = faults.choose_stall
precondition = faults.is_only_fault


def run(team, host, seconds):
    faults.interrupt(team, host, f"the disk of {host} hangs", freeze, seconds, thaw)


def freeze(host):
    set_disk_frozen(host, True)


def thaw(host):
    set_disk_frozen(host, False)
