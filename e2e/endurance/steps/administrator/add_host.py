"""Adds a node or a server."""

import operations
from cluster import UNUSED_HOSTS

EXCLUDES = ["administration"]


def choose(team, random):
    return {"host": random.choice(list(UNUSED_HOSTS)), "role": random.choice(["node", "server"])}


def precondition(team, host, role):
    return team.can_work() and team.is_complete() and team.cluster.is_unused(host)


def run(team, host, role):
    team.history.add_problem(f"{host} is joining")
    operations.add_host(team, host, role)
