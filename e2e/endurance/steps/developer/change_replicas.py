"""Turns the replicas of the volumes on or off, or chooses another failover."""

from dataclasses import replace

import releases
import replicas

EXCLUDES = ["administration", "hosts"]
WEIGHT = 2


def choose(team, random):
    return {"to": random.choice(replicas.MODES)}


def precondition(team, to):
    is_possible = to != "automatic" or len(team.cluster.members("server")) >= replicas.MIN_SERVERS
    return team.can_work() and team.is_complete() and to != team.project.replicas and is_possible


def run(team, to):
    team.has_had_replicas = True
    releases.release(team, lambda project: replace(project, replicas=to))
