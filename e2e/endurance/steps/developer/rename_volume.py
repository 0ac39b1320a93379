"""Renames the volume of a service, which therefore starts with an empty one."""

import releases


def choose(team, random):
    return {"service": random.choice(list(team.project.volumes()))}


def precondition(team, service):
    return team.can_work() and service in team.project.volumes()


def run(team, service):
    releases.release(team, lambda project: project.incremented("volume_renames", service))
