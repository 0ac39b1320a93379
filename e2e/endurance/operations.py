"""What administrators do in more than one step."""
import json
import re

import releases
from cluster import Unavailable
from history import TIMEOUT_FACTOR, now, wait_until
from project import HAS_DATA_OF, NAME, NEEDED_BY
from provider import ALERTS, ISSUER
from team import BACKUP_FLAGS, KUBECONFIG, Backup

# An alert is sent when its cause has lasted for this many seconds.
ALERT_DELAY = 20


def found_cluster(team, hosts):
    """Makes a cluster of hosts, which are the arguments of the lines `host`, and deploys the project."""
    problem = team.history.add_problem('the cluster is being set up')
    for host in hosts:
        add_host(team, host['name'], host['role'])
        if host is hosts[0] and team.has_schedule:
            team.run(f'orlop backup create {BACKUP_FLAGS}')

    team.run('orlop create secret generic acme-issuer-default -n kube-system --type orlop.dev/acme '
             f'--from-literal directory=https://{ISSUER}:14000/dir --from-file ca.crt={team.provider.trusted}')
    team.run(f'orlop create secret generic orlop-alerts -n kube-system --from-literal webhook=http://{ALERTS}/ '
             f'--from-literal delay-seconds={ALERT_DELAY}')
    releases.deploy(team)
    problem.end = now()


def add_host(team, name, role):
    """Makes a host a server or a node."""
    cluster = team.cluster
    cluster.prepare(name)
    cluster.configure(name, team.has_schedule and role == 'server', team.backup_key)

    team.run(f'orlop node add root@{team.network.public[name]} --timeout {60 * TIMEOUT_FACTOR}s' + (' --server' if role == 'server' else ''))
    cluster.hosts[name].role = role
    cluster.update_dns()


def can_remove(team, name):
    """Returns whether the team can do without a running host: it has no data, and others take over its other duties."""
    cluster = team.cluster
    is_needed = cluster.hosts[name].role == 'server' and not other_server(team, name)
    return not is_needed and not cluster.services_with_data(name, team.project) and not claims_on(team, name)


def remove_host(team, name):
    """Takes a running host out of the DNS and the kubeconfig, and removes it."""
    cluster = team.cluster
    team.history.add_problem(f'{name} is being removed')
    if name == cluster.entry:
        use_server(team, other_server(team, name))
    cluster.update_dns(without=name)

    allow_eviction(team, name)
    destination = f'root@{team.network.public[name]}'
    result = team.run_with_plan(f'orlop node remove {name} --ssh {destination} --delete-emptydir-data')
    cluster.hosts[name].role = None
    if processes := team.network.run(name, 'pgrep --list-full orlop').stdout:
        team.history.fail('Result', f'{name} still runs {processes.strip()}, although {result}')


def rotate_key(team, key):
    """Rotates a key. After the CA, the guide has the administrator copy the kubeconfig again."""
    team.run(f'orlop key rotate {key} --wait')
    if key == 'ca':
        copy_kubeconfig(team)


def use_server(team, name):
    """Writes the address of a server into the laptop's kubeconfig."""
    team.run('orlop config set-cluster "$(orlop config view --minify -o "jsonpath={.clusters[0].name}")" '
             f'--server https://{team.network.public[name]}:6443')
    team.cluster.entry = name


def copy_kubeconfig(team):
    """Copies the administrator's kubeconfig from a server to the laptop."""
    server = team.cluster.entry
    team.run(f'{team.ssh(server)} cat /var/lib/orlop/kubeconfig >{KUBECONFIG}.copy && mv {KUBECONFIG}.copy {KUBECONFIG}')
    use_server(team, server)


def other_server(team, name=None):
    """Returns a running server besides this host that the laptop can reach, or None."""
    servers = team.cluster.public(team.cluster.running('server'))
    return next((server for server in servers if server != name), None)


def back_up(team):
    """Creates a backup."""
    start = now()
    project = team.project
    result = team.run(f'orlop backup create {BACKUP_FLAGS}')
    # A deployment at the same time leaves open which release the backup has.
    if team.project is project and team.releases[-1:] == [project]:
        team.backups.append(Backup(re.search(r'backup (\w+):', result.output)[1], start, project))


def can_reach_backups(team):
    """Returns whether the repository of the backups exists, or can be created."""
    return 'backup_target' not in team.notes


def claims_on(team, name):
    """Returns the names of the claims whose volumes are on a host, also those that no service uses any more."""
    def read():
        try:
            return [team.cluster.ask(f'get pvc -n {NAME}')['items']]
        except Unavailable:
            return None

    claims, = wait_until(read, 120, interval=2)
    selected = ('volume.kubernetes.io/selected-node', name)
    return [claim['metadata']['name'] for claim in claims if selected in claim['metadata'].get('annotations', {}).items()]


def has_host_path(team, name):
    """Returns whether the database has its files in a path of this host, which no command moves or backs up."""
    return team.project.database == 'path' and name in team.cluster.placement['db']


def allow_eviction(team, name):
    """Reads the plan for the drain of a node, and accepts the harm that it and `--delete-emptydir-data` announce."""
    result = team.attempt(f'orlop plan --drain {name} -o json')
    if result.stdout.startswith('{'):
        plan = json.loads(result.stdout)
        for effect in plan['services']:
            if effect['fewest'] == 0:
                clients = team.clients_of(effect['service'], NEEDED_BY, [])
                team.history.allow_outage(clients, f'the plan leaves {effect["service"]["name"]} without an endpoint')

    if team.project.cache == 'anonymous' and name in team.cluster.placement['cache']:
        team.history.allow_loss(HAS_DATA_OF['cache'], 'the command has --delete-emptydir-data')
