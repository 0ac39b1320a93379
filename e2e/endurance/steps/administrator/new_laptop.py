"""Goes on with a new laptop, which gets its kubeconfig from a server through SSH."""
import operations
from cluster import LAPTOPS

EXCLUDES = ['everything']


def choose(team, random):
    return {'host': random.choice(team.cluster.members('server'))}


def precondition(team, host):
    cluster = team.cluster
    return team.can_work() and team.laptop == LAPTOPS[0] and host in cluster.public(cluster.running('server'))


def run(team, host):
    team.laptop = LAPTOPS[1]
    result = team.attempt(f'orlop node add root@{team.network.public[host]} --server')
    team.cluster.entry = host
    if result.status != 0:
        team.history.fail('Result', f'root of a server gets no kubeconfig on a new laptop: {result}')
        operations.copy_kubeconfig(team)
