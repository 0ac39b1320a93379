"""Gives the worker a volume."""

from dataclasses import replace

import releases


def precondition(team):
    return team.can_work() and not team.project.has_reports


def run(team):
    releases.release(team, lambda project: replace(project, has_reports=True))
