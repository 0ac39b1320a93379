"""Removes all hosts that the cluster can do without, one after the other."""

import operations

EXCLUDES = ["administration", "hosts"]
WEIGHT = 2


def removable(team):
    return [host for host in reversed(team.cluster.members()) if operations.can_remove(team, host)]


def precondition(team):
    return team.is_complete() and len(removable(team)) > 1


def run(team):
    while hosts := removable(team):
        operations.remove_host(team, hosts[0])
