"""Data: no acknowledged write is lost unannounced, no migration is cut short, and no database
runs twice.
"""

import os
import threading
import time
from collections import Counter
from dataclasses import dataclass

from clients import CLIENTS
from history import now
from lab.waiting import poll
from project import HAS_DATA_OF

WATCH_INTERVAL = 0.5


@dataclass
class Contents:
    """What a copy of the volumes has: at least the `numbers` of each client, and no write that
    began after `end`.
    """

    numbers: dict
    end: float


def check(team):
    """Reads all data back through the site."""
    unreadable = team.history.lasting_outages()
    # Finished jobs are in the database.
    if "rows" in unreadable:
        unreadable.add("jobs")

    for client in set(CLIENTS) - unreadable:
        check_writes(team, client)
    if "rows" not in unreadable:
        check_migrations(team)
    if team.is_complete():
        check_images(team)


def lost_writes(writes, present, losses):
    """Returns the acknowledged writes whose numbers are not present, and that none of the losses
    covers.
    """

    def is_covered(write):
        return any(loss.since <= write.end and write.start <= loss.until for loss in losses)

    return [
        write
        for write in writes
        if not write.error and write.number not in present and not is_covered(write)
    ]


def read_numbers(team):
    """Returns the numbers that the site has of each client."""
    return {client: set(team.clients.read(f"/{client}") or ()) for client in CLIENTS}


def differences(contents, client, writes, present, until):
    """Returns the numbers that restored data lacks, and those that it has of the time from its
    copy to `until`.
    """
    later = {write.number for write in writes if contents.end < write.start and write.end < until}
    return sorted(contents.numbers[client] - present), sorted(later & present)


def check_restored(team, contents, present, until, result):
    """Compares the numbers that are `present` with `contents`, after a restore that has begun at
    `until`.
    """
    for client, numbers in present.items():
        missing, later = differences(contents, client, team.clients.writes[client], numbers, until)
        if missing:
            team.history.fail(
                "Data",
                f"{len(missing)} {client} of the restored data are missing, "
                f"from {missing[0]} to {missing[-1]}, although {result}",
            )

        # The files in a path of a host do not go back.
        services = {service for service, clients in HAS_DATA_OF.items() if client in clients}
        if later and services <= set(team.project.claims()):
            team.history.fail(
                "Result",
                f"{len(later)} {client} are newer than the restored data, "
                f"from {later[0]} to {later[-1]}, although {result}",
            )


def check_site_restored(team, contents, until, result):
    """Like `check_restored`, with what the site has, which it returns.

    What has come back must stay from now on.
    """
    team.history.end_losses()
    team.wait_for_clients()
    present = read_numbers(team)
    check_restored(team, contents, present, until, result)
    for client, numbers in present.items():
        team.notes.setdefault(f"missing {client}", set()).difference_update(numbers)
    return present


def check_writes(team, client):
    """Compares what a client has written with what the site has.

    Each missing write is judged once.
    """
    history = team.history
    judged = team.notes.setdefault(f"missing {client}", set())
    writes = list(team.clients.writes[client])
    present = team.clients.read(f"/{client}")
    if present is None:
        return history.fail("Data", f"the {client} cannot be read")

    losses = [loss for loss in history.losses if loss.client == client]
    history.losses = [loss for loss in history.losses if loss.client != client]
    if lost := lost_writes(writes, judged.union(present), losses):
        history.fail(
            "Data",
            f"{len(lost)} acknowledged {client} are lost after {history.steps}\n"
            f"They have the numbers {lost[0].number} to {lost[-1].number}, and were written from "
            f"{lost[0].end:.1f} to {lost[-1].end:.1f}",
        )
    judged.update({write.number for write in writes}.difference(present))


def check_migrations(team):
    """A migration may only have been begun twice if the database, or the host of the migration,
    was taken away.
    """
    judged = team.notes.setdefault("migrations", {})
    since = team.notes.get("migrations checked", 0)
    team.notes["migrations checked"] = now()
    is_excused = any(
        "rows" in outage.clients and outage.overlaps(since, now())
        for outage in team.history.outages
    )
    is_excused = team.notes.pop("evicted", False) or is_excused

    for version, attempts, _ in team.clients.read("/migrations") or []:
        if attempts > judged.get(version, 1) and not is_excused:
            team.history.fail("Data", f"migration {version} was stopped halfway, and begun again")
        judged[version] = attempts


def check_images(team):
    """The images that were built in the cluster exist nowhere else."""

    def unavailable():
        findings = team.cluster.ask("status")["sections"].get("images", {}).get("findings", [])
        return {
            finding["name"]: finding["message"]
            for finding in findings
            if finding["health"] == "problem" and finding["reason"] != "SingleCopy"
        }

    # A host that has returned reports its images within a minute.
    if not poll(lambda: not unavailable(), 75, interval=3):
        for name, message in unavailable().items():
            team.history.end(
                "Data", f"the image {name} is lost after {team.history.steps}: {message}"
            )


def watch_writers(team):
    """Starts a thread that looks, as `ps` on each host does, for two database servers in one
    directory.
    """

    def watch():
        while not team.clients.stopped.is_set():
            for host in team.cluster.running():
                for (program, _), count in Counter(
                    database_servers(team.network.root(host))
                ).items():
                    if count > 1:
                        team.history.fail(
                            "Data", f"two servers of {program} run in one directory on {host}"
                        )
            time.sleep(WATCH_INTERVAL)

    threading.Thread(target=watch, daemon=True).start()


def database_servers(root):
    """Yields the name and the working directory of each database server of a host.

    Each is process 1 of a container.
    """
    try:
        pids = [name for name in os.listdir(f"{root}/proc") if name.isdigit()]
    except OSError:  # The host is off.
        return

    for pid in pids:
        try:
            with open(f"{root}/proc/{pid}/comm") as file:
                program = file.read().strip()
            if program not in ("postgres", "redis-server"):
                continue
            with open(f"{root}/proc/{pid}/status") as file:
                is_first = f"NSpid:\t{pid}\t1\n" in file.read()
            directory = os.stat(f"{root}/proc/{pid}/cwd")
        except OSError:  # The process has exited.
            continue
        if is_first:
            yield program, (directory.st_dev, directory.st_ino)
