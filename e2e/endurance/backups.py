"""How administrators create backups and go back to them, and what the test knows of each backup."""

import re
import time
from dataclasses import dataclass, replace

from checkers import data
from clients import CLIENTS
from cluster import BACKUP_KEY
from history import now
from lab.waiting import poll
from provider import REPOSITORY
from team import COMMAND_SECONDS

REPOSITORY_FLAGS = f"--repository {REPOSITORY} --key-file {BACKUP_KEY}"
RECOVERY_FILE = "/var/lib/orlop-recovery.txt"
# `orlop backup enable` always has a schedule. No run reaches a time of the second one.
EVERY_MINUTE = "* * * * *"
NEVER = "0 0 29 2 *"
# Time in which each client writes something that the last backup lacks.
WRITING_SECONDS = 2


@dataclass
class Backup:
    """A backup that has succeeded.

    It has all writes of a client that were acknowledged before its time in `times`.
    """

    id: str
    times: dict
    contents: data.Contents
    project: object
    hosts: list


@dataclass
class Kept:
    """The files that a restore in place has replaced, and the command that its output has for
    using them again.
    """

    command: str
    contents: data.Contents
    project: object
    hosts: list


# === backups ===


def command(team, arguments):
    """Returns a command line of `orlop backup`.

    After `enable` it names no repository, and so runs on a server.
    """
    return f"orlop backup {arguments}" + ("" if team.recovery_file else f" {REPOSITORY_FLAGS}")


def set_up(team):
    """Does what the line `backups` says, when the cluster has its first server."""
    if team.begins_with_enable:
        enable(team, f"--repository {REPOSITORY} {schedule_flag(team.has_schedule)}")
    elif team.has_schedule:
        team.run(command(team, "create"))


def schedule_flag(has_schedule):
    """Returns the flag of `enable` for a backup each minute, or for none."""
    return f"--schedule '{EVERY_MINUTE if has_schedule else NEVER}'"


def enable(team, flags):
    """Runs `orlop backup enable`, and keeps a copy of the recovery file. Returns the result."""
    result = team.run(f"orlop backup enable --recovery-file {RECOVERY_FILE} {flags}")
    team.recovery_file = team.network.must(team.laptop, f"cat {RECOVERY_FILE}")
    return result


def back_up(team, action=None):
    """Creates a backup, by default with `create`.

    Records it unless another step leaves open what it has.
    """
    times = dict.fromkeys(CLIENTS, now())
    # A job that the worker moves later may be in neither of two volumes that are restored.
    if queue := team.clients.read("/queue"):
        times["jobs"] = team.clients.writes["jobs"][min(queue)].start
    present = {} if team.is_disturbed else data.read_numbers(team)

    result = action() if action else team.run(command(team, "create"))
    if not team.is_disturbed:
        numbers = {
            client: {
                write.number for write in team.clients.writes[client] if write.end < times[client]
            }
            & found
            for client, found in present.items()
        }
        backup_id = re.search(r"^backup (\w+):", result.output, re.M)[1]
        contents = data.Contents(numbers, now())
        team.backups.append(
            Backup(backup_id, times, contents, team.project, team.cluster.members())
        )
    return result


def listed(team):
    """Returns the IDs of all backups."""
    return [row.split()[0] for row in team.run(command(team, "list")).stdout.splitlines()[1:]]


def is_reachable(team):
    """Returns whether the repository exists, or can be created."""
    return "backup_target" not in team.notes


def can_begin(team):
    """The precondition of most steps with backups."""
    return team.can_work() and team.is_complete() and is_reachable(team)


# === restores ===


def fits(team, saved):
    """Returns whether the present release can use the files of a Backup or of Kept."""
    return (
        saved.project.claims() == team.project.claims()
        and saved.project.postgres == team.project.postgres
    )


def interrupt(team, command_line, text, seconds):
    """Runs a command, and presses Ctrl-C some seconds after it has printed a text.

    Returns the result.
    """
    process = team.start(command_line)
    poll(
        lambda: not process.is_running or text in process.output,
        COMMAND_SECONDS,
        interval=0.05,
    )
    time.sleep(seconds)

    was_running = process.is_running
    team.history.log("Ctrl-C")
    process.interrupt()
    result = team.finish(process, 20)
    if result.timed_out or (result.status != 0 and not was_running):
        team.history.fail("Result", f"only Ctrl-C is in its way, but {result}")
    return result


def replace_data(team, contents, action):
    """Checks that `action` gives the application `contents` in place, and records the files that it
    keeps.

    `action` returns the results of its commands.
    """
    time.sleep(WRITING_SECONDS)
    start = now()
    before = data.read_numbers(team)
    results = action()
    end = now()
    present = data.check_site_restored(team, contents, start, results[-1])

    # A write during the command is either in the restored files or in the kept ones.
    for client, writes in team.clients.writes.items():
        meanwhile = {
            write.number
            for write in writes
            if not write.error and start <= write.end and write.start <= end
        }
        before[client] |= meanwhile - present[client]

    # If a command had finished before its Ctrl-C, the repeated one has kept other files.
    advised = re.search(
        r"`(orlop volume recover [^`]+)`", "\n".join(result.output for result in results)
    )
    if not advised:
        team.history.end("Data", f"nothing says how to get the replaced data back: {results[-1]}")
    team.kept = Kept(advised[1], data.Contents(before, end), team.project, team.cluster.members())


def prepare_cluster_restore(team, hosts):
    """Prepares new hosts, and gives the laptop the recovery file.

    Returns the command that restores onto them.
    """
    for host in hosts:
        team.cluster.prepare(host)
        team.cluster.configure(host, False, team.backup_key)
    team.network.write(team.laptop, RECOVERY_FILE, team.recovery_file, "600")

    logins = " ".join(f"root@{team.network.public[host]}" for host in hosts)
    return f"orlop backup restore-cluster --recovery-file {RECOVERY_FILE} {logins}"


def contents_used(backup, result, end):
    """Returns what a restore of the newest backup has: `backup`, or a scheduled one from between
    that and `end`.
    """
    is_used = f"backup {backup.id} is restored" in result.output
    return backup.contents if is_used else replace(backup.contents, end=end)


def has_kept_files(team):
    """Returns whether there are kept files, and the cluster still has their hosts."""
    return bool(team.kept) and set(team.kept.hosts) <= set(team.cluster.members())


def delete_kept_files(team):
    """Deletes the kept files as the restore has advised, if there are any."""
    if has_kept_files(team):
        result = team.run(f"{team.kept.command} --delete")
        number = team.kept.command.split()[-1]
        for host in team.cluster.running():
            if files := team.network.run(
                host, f"ls -d /var/lib/orlop*/nodes/*/local-volumes/*-kept-{number}*"
            ).stdout:
                team.history.fail("Result", f"{host} still has {files.strip()}, although {result}")
    team.kept = None


def check_copy(team, project, contents, run, namespace, result):
    """Compares the files and rows of a copy of the application with `contents`.

    `run` runs a command there.
    """
    readers = {"files": f"{project.exec_in('web', namespace)} ls /uploads"}
    if project.database == "volume":
        readers["rows"] = (
            f"{project.exec_in('db', namespace)} psql -U postgres -qAtc 'SELECT number FROM rows'"
        )

    present = {
        client: {int(word) for word in run(reader).stdout.split() if word.isdigit()}
        for client, reader in readers.items()
    }
    data.check_restored(team, contents, present, now(), result)
