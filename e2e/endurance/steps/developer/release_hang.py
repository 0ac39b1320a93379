"""Releases code that never gets ready, and then the mended code."""

import releases


def precondition(team):
    return team.can_work() and "hang" in releases.possible_defects(team)


def run(team):
    releases.release(team, releases.next_version, "hang")
