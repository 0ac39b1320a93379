"""All hosts and the laptop are destroyed after a backup. A new laptop restores the cluster on
new hosts.
"""

import re
import time

import backups
import releases
from checkers import alarm, data
from clients import CLIENTS
from cluster import LAPTOPS, UNUSED_HOSTS
from history import now
from provider import SITE

EXCLUDES = ["everything"]
WEIGHT = 2


def choose(team, random):
    """The number of new hosts, and the seconds from the start of the command to Ctrl-C."""
    return {
        "hosts": random.choice(["1", "2"]),
        "interrupt": random.choice(["no", str(random.randrange(40))]),
    }


def precondition(team, hosts="1", **_):
    is_free = all(team.cluster.is_unused(name) for name in list(UNUSED_HOSTS)[: int(hosts)])
    # The newest backup could be one of a copy that is no test.
    has_one_cluster = team.notes.get("copy is a test", True)
    can_restore = (
        bool(team.recovery_file) and team.laptop == LAPTOPS[0] and team.project.database == "volume"
    )
    return backups.can_begin(team) and is_free and has_one_cluster and can_restore


def destroy_hosts(team):
    team.allow_downtime("all hosts are destroyed")
    for name in team.cluster.members():
        team.cluster.hosts[name].role = None
        team.cluster.hosts[name].is_up = False
        team.lab[name].power_off()

    team.kept = None
    team.has_backup_flags = False
    # The cluster that has sent these alerts cannot end them.
    team.provider.alerts += [{**alert, "status": "resolved"} for alert in alarm.firing(team)]


def run(team, hosts="1", interrupt="no"):
    cluster = team.cluster
    backups.back_up(team)
    backup = team.backups[-1]
    time.sleep(backups.WRITING_SECONDS)
    destroy_hosts(team)
    start = now()
    team.history.allow_loss(CLIENTS, "all hosts are destroyed", backup.times)

    names = list(UNUSED_HOSTS)[: int(hosts)]
    team.laptop = LAPTOPS[1]
    command = backups.prepare_cluster_restore(team, names)
    if interrupt != "no":
        backups.interrupt(team, command, "checking", int(interrupt))
    result = team.run(command)

    servers = [row.split()[1] for row in team.run("orlop member list").stdout.splitlines()[1:]]
    for name in names:
        cluster.hosts[name].role = "server" if name in servers else "node"
    cluster.entry = names[0]
    if not re.search(
        rf"{re.escape(SITE)}.*{re.escape(team.network.public[names[0]])}\b", result.output
    ):
        team.history.fail("Advice", f"the new address of {SITE} is missing: {result}")
    cluster.update_dns()

    data.check_site_restored(team, backups.contents_used(backup, result, start), start, result)
    releases.check_running(team, team.project, result)
    team.backups.clear()
