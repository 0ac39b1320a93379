"""Goes back to the last backup: deletes the namespace, and restores it."""

import backups
import releases
from checkers import data
from clients import CLIENTS
from history import now
from project import NAME

EXCLUDES = ["everything"]
WEIGHT = 2


def precondition(team):
    return backups.can_begin(team) and bool(team.backups) and team.project.database == "volume"


def run(team):
    backup = team.backups[-1]
    backups.delete_kept_files(team)
    start = now()
    team.allow_downtime("the team deletes the namespace")
    team.history.allow_loss(CLIENTS, "the team goes back to a backup", backup.times)

    team.run(f"orlop delete namespace {NAME} --timeout 2m")
    has_all_hosts = set(backup.hosts) <= set(team.cluster.members())
    node = "" if has_all_hosts else f" --to-node {team.cluster.members()[0]}"
    team.run(backups.command(team, f"restore-namespace {NAME} --backup {backup.id}{node}"))
    result = team.run(f"orlop rollout status app/{NAME} -n {NAME}")

    team.project = backup.project
    team.releases = [backup.project]
    data.check_site_restored(team, backup.contents, start, result)
    releases.check_running(team, backup.project, result)
