"""Removes the service that was added."""

from dataclasses import replace

import releases

WEIGHT = 2


def precondition(team):
    return team.can_work() and bool(team.project.exporter)


def run(team):
    releases.release(team, lambda project: replace(project, exporter=None))
