"""Adds a service, which may read the volume of another one."""

from dataclasses import replace

import releases


def choose(team, random):
    return {"reads": random.choice(["none", "web", "db"]), **releases.choose_defect(team, random)}


def precondition(team, **_):
    return team.can_work() and team.project.format == "compose" and not team.project.exporter


def run(team, reads, defect="none"):
    releases.release(team, lambda project: replace(project, exporter=reads), defect)
