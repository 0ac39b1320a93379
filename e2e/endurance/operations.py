"""What administrators do in more than one step."""

import json
import math

import backups
import faults
import releases
import replicas
from checkers import advice
from history import TIMEOUT_FACTOR, now
from project import NAME, NEEDED_BY
from provider import ALERTS, ISSUER

# An alert is sent when its cause has lasted for this many seconds.
ALERT_DELAY = 20
# CIDRs outside of the route of the software `private-range`.
OTHER_CIDRS = (
    "--cluster-cidr 172.29.0.0/16 --service-cidr 172.28.0.0/16 --overlay-cidr 172.27.0.0/16"
)


def found_cluster(team, hosts):
    """Makes a cluster of hosts, which are the arguments of the lines `host`, and deploys the
    project.
    """
    problem = team.history.add_problem("the cluster is being set up")
    first, *later = hosts

    # The first command sees only the routes of its own host. For those of later hosts, the guide
    # advises flags.
    needs_cidrs = any(host.get("software") == "private-range" for host in later)
    add_host(team, first["name"], first["role"], OTHER_CIDRS if needs_cidrs else "")
    backups.set_up(team)
    for host in later:
        add_host(team, host["name"], host["role"])

    team.run(
        "orlop create secret generic acme-issuer-default -n kube-system --type orlop.dev/acme "
        f"--from-literal directory=https://{ISSUER}:14000/dir "
        f"--from-file ca.crt={team.provider.trusted}"
    )
    team.run(
        f"orlop create secret generic orlop-alerts -n kube-system "
        f"--from-literal webhook=http://{ALERTS}/ "
        f"--from-literal delay-seconds={ALERT_DELAY}"
    )
    releases.deploy(team)
    problem.end = now()


def add_host(team, name, role, cidrs=""):
    """Makes a host a server or a node."""
    cluster = team.cluster
    cluster.prepare(name)
    cluster.configure(name, team.has_backup_flags and role == "server", team.backup_key)

    flags = f"--timeout {60 * TIMEOUT_FACTOR}s" + (" --server" if role == "server" else "")
    team.run(f"orlop node add root@{team.network.public[name]} {flags} {cidrs}".rstrip())
    cluster.hosts[name].role = role
    cluster.update_dns()


def can_remove(team, name):
    """Returns whether other hosts can take over the duties and the data of a running host."""
    cluster = team.cluster
    is_needed = cluster.hosts[name].role == "server" and not other_server(team, name)
    return not is_needed and not has_host_path(team, name)


def move_volumes(team, name, target, staying=()):
    """Moves the volumes of a host, except those in `staying`.

    If the target has no room, one goes to its replica.
    """
    cluster = team.cluster
    claims = [claim for claim in cluster.claims_on(name) if claim not in staying]
    if not claims:
        return

    # One command moves either replicated volumes or others.
    records = replicas.records(team)
    is_full = bool(records) and not replicas.has_room(team, target)
    commands = {}
    for claim in claims:
        replica = records.get(claim, {}).get("replica")
        commands.setdefault(
            (claim in records, replica if replica and is_full else target), []
        ).append(claim)

    team.history.add_problem(f"the volumes of {name} are moved")
    for (is_replicated, node), names in commands.items():
        result = team.run_with_plan(
            f"orlop volume move {' '.join(names)} -n {NAME} --to-node {node}",
            longest=replicas.SWITCHOVER_SECONDS if is_replicated else math.inf,
        )
        if left := set(names) & set(cluster.claims_on(name)):
            team.history.fail(
                "Result", f"{', '.join(sorted(left))} are still on {name}, although {result}"
            )


def remove_host(team, name):
    """Takes a running host out of the DNS, moves its volumes that have no current replica, and
    removes it.
    """
    cluster = team.cluster
    team.history.add_problem(f"{name} is being removed")
    cluster.update_dns(without=name)

    def remove():
        target = next(other for other in cluster.members() if other != name)
        move_volumes(team, name, target, staying=replicas.current(team, name))
        allow_eviction(team, name)
        login = f"root@{team.network.public[name]}"
        command = f"orlop node remove {name} --ssh {login} --delete-emptydir-data"
        plan = read_removal_plan(team, command)
        return team.attempt(command) if plan.status == 0 else plan

    result = team.insist(remove)
    cluster.hosts[name].role = None
    note_entry(team)
    if processes := team.network.run(name, "pgrep --list-full orlop").stdout:
        team.history.fail("Result", f"{name} still runs {processes.strip()}, although {result}")


def read_removal_plan(team, command):
    """Reads the plan of `node remove`.

    If the host has kept files, deletes them as that advises, and tries again.
    """
    deleted = set()
    while True:
        plan = team.read_plan(command, longest=replicas.SWITCHOVER_SECONDS)
        deletion = next(
            (it for it in advice.commands(plan.stderr) if it.endswith(" --delete")), None
        )
        if plan.status == 0 or not deletion or deletion in deleted:
            return plan

        # The files of one restore are only of use together.
        if backups.has_kept_files(team):
            backups.delete_kept_files(team)
        else:
            deleted.add(deletion)
            team.run(deletion)


def give_up_host(team, name):
    """Records that a host which is off has been taken out of the cluster."""
    host = team.cluster.hosts[name]
    host.was_server = host.role == "server"
    host.role = None
    host.is_retired = True
    team.cluster.update_dns()
    faults.end_absence(team)


def rotate_key(team, key):
    """Rotates a key. After the CA, the command renews the laptop's login."""
    team.run(f"orlop key rotate {key} --wait")


def use_server(team, name):
    """Writes the address of a server into the laptop's kubeconfig, where the CLI cannot find one
    itself.
    """
    team.run(
        "orlop config set-cluster "
        '"$(orlop config view --minify -o "jsonpath={.clusters[0].name}")" '
        f"--server https://{team.network.public[name]}:6443 --tls-server-name kubernetes"
    )
    team.cluster.entry = name


def note_entry(team):
    """Notes the server to which the CLI has moved the laptop's kubeconfig."""
    cluster = team.cluster
    url = team.run('orlop config view --minify -o "jsonpath={.clusters[0].cluster.server}"').stdout
    named = [name for name in cluster.running("server") if f"//{team.network.public[name]}:" in url]
    cluster.entry = next(iter(named), None) or other_server(team) or cluster.entry


def other_server(team, name=None):
    """Returns a running server besides this host that the laptop can reach, or None."""
    servers = team.cluster.public(team.cluster.running("server"))
    return next((server for server in servers if server != name), None)


def has_host_path(team, name):
    """Returns whether the database has its files in a path of this host, which no command moves
    or backs up.
    """
    return team.project.database == "path" and name in team.cluster.placement["db"]


def allow_eviction(team, name):
    """Reads the plan for the drain of a node, and accepts the harm that it announces."""
    team.notes["evicted"] = True
    moving = replicas.current(team, name)
    switched = [
        team.project.name(service)
        for service, claim in team.project.claims().items()
        if claim in moving
    ]
    result = team.attempt(f"orlop plan --drain {name} -o json")
    if result.stdout.startswith("{"):
        plan = json.loads(result.stdout)
        for effect in plan["services"]:
            if effect["fewest"] == 0:
                clients = team.clients_of(effect["service"], NEEDED_BY, [])
                service = effect["service"]["name"]
                longest = replicas.SWITCHOVER_SECONDS if service in switched else math.inf
                team.history.allow_outage(
                    clients, f"the plan leaves {service} without an endpoint", longest=longest
                )
