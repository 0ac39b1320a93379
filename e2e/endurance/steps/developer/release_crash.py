"""Releases code that exits at its start, and then the mended code."""

import releases


def precondition(team):
    return team.can_work() and "crash" in releases.possible_defects(team)


def run(team):
    releases.release(team, releases.next_version, "crash")
