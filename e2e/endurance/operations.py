"""What administrators do in more than one step."""
import json

import backups
import releases
from history import TIMEOUT_FACTOR, now
from project import NAME, NEEDED_BY
from provider import ALERTS, ISSUER

# An alert is sent when its cause has lasted for this many seconds.
ALERT_DELAY = 20
# CIDRs outside of the route of the software `private-range`.
OTHER_CIDRS = '--cluster-cidr 172.29.0.0/16 --service-cidr 172.28.0.0/16 --overlay-cidr 172.27.0.0/16'


def found_cluster(team, hosts):
    """Makes a cluster of hosts, which are the arguments of the lines `host`, and deploys the project."""
    problem = team.history.add_problem('the cluster is being set up')
    first, *later = hosts

    # The first command sees only the routes of its own host. For those of later hosts, the guide advises flags.
    needs_cidrs = any(host.get('software') == 'private-range' for host in later)
    add_host(team, first['name'], first['role'], OTHER_CIDRS if needs_cidrs else '')
    backups.set_up(team)
    for host in later:
        add_host(team, host['name'], host['role'])

    team.run('orlop create secret generic acme-issuer-default -n kube-system --type orlop.dev/acme '
             f'--from-literal directory=https://{ISSUER}:14000/dir --from-file ca.crt={team.provider.trusted}')
    team.run(f'orlop create secret generic orlop-alerts -n kube-system --from-literal webhook=http://{ALERTS}/ '
             f'--from-literal delay-seconds={ALERT_DELAY}')
    releases.deploy(team)
    problem.end = now()


def add_host(team, name, role, cidrs=''):
    """Makes a host a server or a node."""
    cluster = team.cluster
    cluster.prepare(name)
    cluster.configure(name, team.has_backup_flags and role == 'server', team.backup_key)

    flags = f'--timeout {60 * TIMEOUT_FACTOR}s' + (' --server' if role == 'server' else '')
    team.run(f'orlop node add root@{team.network.public[name]} {flags} {cidrs}'.rstrip())
    cluster.hosts[name].role = role
    cluster.update_dns()


def can_remove(team, name):
    """Returns whether other hosts can take over the duties and the data of a running host."""
    cluster = team.cluster
    is_needed = cluster.hosts[name].role == 'server' and not other_server(team, name)
    return not is_needed and not has_host_path(team, name)


def move_volumes(team, name, target):
    """Moves the volumes of a host, if it has any."""
    if claims := claims_on(team, name):
        team.history.add_problem(f'the volumes of {name} are moved')
        result = team.run_with_plan(f'orlop volume move {" ".join(claims)} -n {NAME} --to-node {target}')
        if left := set(claims) & set(claims_on(team, name)):
            team.history.fail('Result', f'{", ".join(sorted(left))} are still on {name}, although {result}')


def remove_host(team, name):
    """Takes a running host out of the DNS, moves its volumes, and removes it."""
    cluster = team.cluster
    team.history.add_problem(f'{name} is being removed')
    cluster.update_dns(without=name)

    def remove():
        move_volumes(team, name, next(other for other in cluster.members() if other != name))
        allow_eviction(team, name)
        command = f'orlop node remove {name} --ssh root@{team.network.public[name]} --delete-emptydir-data'
        plan = team.read_plan(command)
        return team.attempt(command) if plan.status == 0 else plan

    result = team.insist(remove)
    cluster.hosts[name].role = None
    note_entry(team)
    if processes := team.network.run(name, 'pgrep --list-full orlop').stdout:
        team.history.fail('Result', f'{name} still runs {processes.strip()}, although {result}')


def rotate_key(team, key):
    """Rotates a key. After the CA, the command renews the laptop's login."""
    team.run(f'orlop key rotate {key} --wait')


def use_server(team, name):
    """Writes the address of a server into the laptop's kubeconfig, where the CLI cannot find one itself."""
    team.run('orlop config set-cluster "$(orlop config view --minify -o "jsonpath={.clusters[0].name}")" '
             f'--server https://{team.network.public[name]}:6443 --tls-server-name kubernetes')
    team.cluster.entry = name


def note_entry(team):
    """Notes the server to which the CLI has moved the laptop's kubeconfig."""
    cluster = team.cluster
    url = team.run('orlop config view --minify -o "jsonpath={.clusters[0].cluster.server}"').stdout
    named = [name for name in cluster.running('server') if f'//{team.network.public[name]}:' in url]
    cluster.entry = next(iter(named), None) or other_server(team) or cluster.entry


def other_server(team, name=None):
    """Returns a running server besides this host that the laptop can reach, or None."""
    servers = team.cluster.public(team.cluster.running('server'))
    return next((server for server in servers if server != name), None)


def claims_on(team, name):
    """Returns the names of the claims whose volumes are on a host, also those that no service uses any more."""
    volumes = [volume['spec'] for volume in team.cluster.ask('get persistentvolumes')['items']]
    return [spec['claimRef']['name'] for spec in volumes if spec['csi']['volumeAttributes']['node'] == name]


def has_host_path(team, name):
    """Returns whether the database has its files in a path of this host, which no command moves or backs up."""
    return team.project.database == 'path' and name in team.cluster.placement['db']


def allow_eviction(team, name):
    """Reads the plan for the drain of a node, and accepts the harm that it announces."""
    team.notes['evicted'] = True
    result = team.attempt(f'orlop plan --drain {name} -o json')
    if result.stdout.startswith('{'):
        plan = json.loads(result.stdout)
        for effect in plan['services']:
            if effect['fewest'] == 0:
                clients = team.clients_of(effect['service'], NEEDED_BY, [])
                team.history.allow_outage(clients, f'the plan leaves {effect["service"]["name"]} without an endpoint')
