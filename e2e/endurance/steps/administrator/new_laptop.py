"""Goes on with a new laptop, which gets its kubeconfig from a server through SSH."""

from cluster import LAPTOPS

EXCLUDES = ["everything"]


def choose(team, random):
    return {"host": random.choice(team.cluster.members("server"))}


def precondition(team, host):
    cluster = team.cluster
    return (
        team.can_work()
        and team.laptop == LAPTOPS[0]
        and host in cluster.public(cluster.running("server"))
    )


def run(team, host):
    team.laptop = LAPTOPS[1]
    team.run(f"orlop login root@{team.network.public[host]}")
    team.cluster.entry = host
