"""Removes the volume of the worker from the project."""

from dataclasses import replace

import releases


def precondition(team):
    return team.can_work() and team.project.has_reports


def run(team):
    releases.release(team, lambda project: replace(project, has_reports=False))
