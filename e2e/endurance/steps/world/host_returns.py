"""The host that was off starts again."""

import faults

EXCLUDES = ["everything"]
WEIGHT = 12


def precondition(team):
    return bool(team.cluster.down())


def run(team):
    (host,) = team.cluster.down()
    faults.end_absence(team)
    faults.regain(team, host)
    team.lab[host].power_on()
