"""Changes to the image of the next PostgreSQL, which upgrades the files at its start."""

from dataclasses import replace

import releases

WEIGHT = 2
choose = releases.choose_defect


def precondition(team, **_):
    return team.can_work() and team.project.postgres == 15


def run(team, defect="none"):
    releases.release(
        team, lambda project: replace(releases.next_version(project), postgres=16), defect
    )
