"""Releases more changes than Orlop keeps revisions of, as a team does in a week."""

import releases

WEIGHT = 0.3
RELEASES = 12


def precondition(team):
    return team.can_work() and team.project.format == "compose"


def run(team):
    for _ in range(RELEASES):
        releases.release(team, releases.next_version)
