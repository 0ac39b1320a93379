"""Result: the cluster is what its commands have reported, and the laptop can use it.

The steps check the exit status of each command, and its effect.
"""

import operations


def check(team):
    """Compares the nodes and servers with those that the team has added and removed."""
    cluster = team.cluster
    if not cluster.has_quorum():
        return

    result = team.attempt("orlop get nodes -o name --request-timeout 10s")
    if result.status != 0:
        servers = ", ".join(cluster.running("server"))
        team.history.fail(
            "Result", f"the laptop has lost the cluster, although {servers} have a quorum: {result}"
        )
        return operations.use_server(team, operations.other_server(team))

    operations.note_entry(team)
    nodes = sorted(name.removeprefix("node/") for name in result.stdout.split())
    if nodes != sorted(cluster.members()):
        team.history.fail(
            "Result", f"the nodes are {nodes}, but the commands have made them {cluster.members()}"
        )

    rows = team.run("orlop member list").stdout.splitlines()[1:]
    servers = sorted(row.split()[1] for row in rows)
    if servers != sorted(cluster.members("server")):
        expected = cluster.members("server")
        team.history.fail(
            "Result", f"the servers are {servers}, but the commands have made them {expected}"
        )
