"""Moves the volumes of the host that is off to their replicas, with the command that is advised.
It may return later.
"""

import faults
import replicas

EXCLUDES = ["everything"]
WEIGHT = 24


def precondition(team):
    cluster = team.cluster
    if not cluster.down() or not cluster.has_quorum():
        return False
    (host,) = cluster.down()
    claims = replicas.usable(team, host)
    return bool(claims) and faults.has_all_data(team, host, claims)


def run(team):
    (host,) = team.cluster.down()
    claims = replicas.usable(team, host)
    replicas.fail_over(
        team, host, [claim for claim in team.cluster.claims_on(host) if claim not in claims]
    )
    faults.end_outage(team)
