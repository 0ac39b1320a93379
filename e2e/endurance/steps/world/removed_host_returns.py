"""A host that was given up and removed starts again. It must not become part of the cluster, or do harm."""
import time

WEIGHT = 6
# Its agent tries all servers within this time.
SECONDS = 15


def retired(team):
    return [host for host in team.cluster.hosts.values() if host.is_retired and not host.is_up]


def precondition(team):
    return team.can_work() and bool(retired(team))


def run(team):
    host = retired(team)[0]
    host.is_up = True
    team.network.lab('power', host.name, 'on')
    time.sleep(SECONDS)
