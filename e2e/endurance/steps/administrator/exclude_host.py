"""Turns off a host that was broken into, uses the replicas of its volumes, and excludes it. Its
keys must be useless.
"""

import faults
import operations
import replicas
from checkers import access

EXCLUDES = ["everything"]
choose = faults.choose_host


def precondition(team, host):
    cluster = team.cluster
    if not (faults.is_only_fault(team, host) and cluster.has_quorum(without=host)):
        return False
    has_replicas = set(cluster.claims_on(host)) <= set(replicas.usable(team, host))
    return has_replicas and not operations.has_host_path(team, host)


def run(team, host):
    identity = access.of_node(team, host)
    faults.switch_off(team, host)
    if team.cluster.claims_on(host):
        replicas.fail_over(team, host, [])

    result = team.run_with_plan(f"orlop node exclude {host}")
    operations.give_up_host(team, host)
    operations.note_entry(team)
    identity.revoked(f"`{result.command}`")
