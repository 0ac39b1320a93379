"""Releases code that is healthy, and answers all requests with errors, and then the mended code."""

import releases


def precondition(team):
    return team.can_work() and "errors" in releases.possible_defects(team)


def run(team):
    releases.release(team, releases.next_version, "errors")
