"""Restores a backup on a spare host to see whether it works. The copy runs until the next
`end-restore-test`.
"""

import json
import shlex

import backups
from history import now
from lab.waiting import poll
from project import NAME
from provider import SPARE
from team import KUBECONFIG

EXCLUDES = ["backups"]
WEIGHT = 2


def can_restore_cluster(team):
    """A database in a path of its host is in no backup, and runs on no other host."""
    return bool(team.recovery_file) and team.project.database == "volume"


def choose(team, random):
    """Some administrators restore by hand, and some of those forget `--test`."""
    if can_restore_cluster(team) and random.random() < 0.6:
        return {"command": "restore-cluster"}
    return {"test": random.choice(["yes", "yes", "no"])}


def precondition(team, command="restore", **_):
    is_free = "restored copy" not in team.invariants and SPARE not in team.notes
    return (
        backups.can_begin(team) and is_free and (command == "restore" or can_restore_cluster(team))
    )


def run(team, command="restore", test="yes"):
    team.notes[SPARE] = "is used"
    team.notes["copy is a test"] = test == "yes"
    backups.back_up(team)
    if command == "restore":
        restore_by_hand(team, "--test " if test == "yes" else "")
    else:
        restore_cluster(team)
    team.invariants["restored copy"] = lambda: check_nodes(team)


def restore_by_hand(team, flag):
    team.cluster.prepare(SPARE)
    team.cluster.configure(SPARE, False, team.backup_key)
    team.lab[SPARE].install(team.orlop)

    source = backups.REPOSITORY_FLAGS
    if team.recovery_file:
        team.network.write(SPARE, backups.RECOVERY_FILE, team.recovery_file, "600")
        source = f"--recovery-file {backups.RECOVERY_FILE}"
    team.run(f"{team.ssh(SPARE)} orlop backup restore {flag}{source}")
    team.lab[SPARE].spawn("server", "orlop", "server")
    if not poll(
        lambda: team.network.run(SPARE, "orlop get app --all-namespaces").status == 0,
        60,
        interval=2,
    ):
        team.history.fail(
            "Result",
            "the restored server does not start: " + team.lab[SPARE].log("server"),
        )


def restore_cluster(team):
    """The laptop goes on with the original, so the copy gets a kubeconfig of its own."""

    def on_spare(command):
        return team.run(f"{team.ssh(SPARE)} {shlex.quote(command)}")

    result = team.run(
        f"{backups.prepare_cluster_restore(team, [SPARE])} --test --kubeconfig {KUBECONFIG}-test"
    )
    if not team.is_disturbed:
        backup = team.backups[-1]
        backups.check_copy(
            team,
            backup.project,
            backups.contents_used(backup, result, now()),
            on_spare,
            NAME,
            result,
        )


def check_nodes(team):
    """A node that obeys the copy stops its pods and deletes its volumes when somebody tidies up
    there.
    """
    result = team.network.run(SPARE, "orlop get --raw /orlop/v1/heartbeats")
    if result.status == 0:
        senders = [heartbeat["node"] for heartbeat in json.loads(result.stdout)["items"]]
        if taken := [name for name in senders if name != SPARE]:
            team.history.end(
                "Data",
                f"the restored copy on the spare host has taken the nodes {', '.join(taken)}",
            )
