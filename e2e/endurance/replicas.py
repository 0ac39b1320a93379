"""Replicated volumes: what `orlop status` shows of them, what a failover may lose, and what the
team does then.
"""

import contextlib
import json
import math
import re
import threading
from dataclasses import dataclass, replace

import releases
from checkers import advice, alarm
from clients import RequestError
from cluster import Unavailable
from history import now
from lab.waiting import poll
from project import HAS_DATA_OF, NAME

MODES = ("off", "manual", "automatic")
# Minimum number of servers for automatic failover.
MIN_SERVERS = 3
RECORD = "local.orlop.dev/replication"
FAILOVER = "orlop.dev/failover"
# Interval between two copies. The lag that Orlop shows is also rounded down.
INTERVAL_SECONDS = 3
# The documented 10 seconds, and the time in which a pod stops and starts while three runs share two
# processors.
SWITCHOVER_SECONDS = 10 + 50
# Time for a first copy, or for comparing the files after a reboot.
COPY_SECONDS = 180
# Free space with which a host must get a replica. Orlop assumes that one needs 1 GiB.
ROOM_MIB = 1700


@dataclass
class Fault:
    """Failure of a host. Until the times in `copied`, by claim, the replicas had all writes."""

    start: float
    copied: dict
    # Time from which the host has acknowledged nothing.
    end: float = math.inf


# === what the team sees ===


def read(team, seconds=90):
    """Returns the replicated volumes of the application in `orlop status`, by claim, and notes
    their lag.
    """
    start = now()
    section = team.cluster.ask("status", seconds)["sections"].get("replicas", {})
    team.replicas = {it["name"]: it for it in section.get("volumes", []) if it["namespace"] == NAME}
    for claim, volume in team.replicas.items():
        if volume["lagSeconds"] is not None:
            team.copied[claim] = max(
                team.copied.get(claim, -math.inf), copied_until(start, volume["lagSeconds"])
            )
    return team.replicas


def copied_until(time, lag):
    """Returns the time until which a replica has all writes, if a command that began at `time`
    has shown its lag.
    """
    return time - lag - INTERVAL_SECONDS


def usable(team, host):
    """Returns the claims of a host that had a complete replica on another running one at the
    last reading.
    """
    return [
        claim
        for claim, volume in team.replicas.items()
        if volume["primary"] == host
        and volume["replica"] in team.cluster.running()
        and volume["state"] != "copying"
    ]


def current(team, host):
    """Returns the claims of a host that can switch over now."""
    volumes = read(team) if team.has_had_replicas else {}
    return [claim for claim in usable(team, host) if volumes[claim]["state"] == "current"]


def records(team):
    """Returns the records of the replicated volumes of the application, by claim."""
    found = {}
    for volume in team.cluster.ask("get persistentvolumes")["items"]:
        claim = volume["spec"].get("claimRef", {})
        record = volume["metadata"].get("annotations", {}).get(RECORD)
        if record and claim.get("namespace") == NAME:
            found[claim["name"]] = json.loads(record)
    return found


def has_room(team, host):
    """Returns whether a running host certainly has the space for a replica."""
    result = team.network.run(host, "df --output=avail -m /var/lib/orlop*/ | tail -n 1")
    return result.status == 0 and int(result.stdout) >= ROOM_MIB


def lacks_room(team, volume):
    """Returns whether a volume has no replica, and no other host has the space for one."""
    others = [host for host in team.cluster.running() if host != volume["primary"]]
    return volume["state"] == "unplaced" and not any(has_room(team, host) for host in others)


def watch_queue(team):
    """Starts a thread that notes, every few seconds, since when there are jobs that the database
    does not have yet.
    """

    def watch():
        while not team.clients.stopped.wait(INTERVAL_SECONDS):
            if not team.has_had_replicas:
                continue
            start = now()
            try:
                queue = team.clients.request("GET", "/queue")
            except RequestError:
                continue
            writes = team.clients.writes["jobs"]
            times = [writes[number].start for number in queue if number < len(writes)]
            team.queued.append((now(), min([start, *times])))

    threading.Thread(target=watch, daemon=True).start()


def oldest_queued(readings, time):
    """Returns since when there were jobs in the queue at a time, by the last of the readings
    before it.
    """
    return next((oldest for end, oldest in reversed(readings) if end <= time), -math.inf)


# === failovers ===


def is_automatic(team):
    """Returns whether a volume may fail over without a command."""
    return team.project.replicas == "automatic" or any(
        it["isAutomatic"] for it in team.replicas.values()
    )


def before_fault(team, host, is_long=False):
    """Records what `orlop status` shows just before a host fails, if that can lead to a
    failover.
    """
    if team.has_had_replicas and (is_long or is_automatic(team)):
        # Another step restarts the server. The previous reading still holds.
        with contextlib.suppress(Unavailable):
            read(team, seconds=0)
    team.faults[host] = Fault(now(), dict(team.copied))


def allow_loss(team, host, claim, planned=-math.inf):
    """Lets a claim lose the writes that its replica lacked, by `status` before the fault and by
    the time of a plan.
    """
    fault = team.faults[host]
    since = max(fault.copied.get(claim, -math.inf), planned)
    clients = team.clients_of({"name": claim}, HAS_DATA_OF, [])
    times = dict.fromkeys(clients, since)
    # The worker takes a job from the queue when the database has it.
    if "rows" in clients:
        times["jobs"] = min(since, oldest_queued(team.queued, since))
    team.history.allow_loss(clients, f"{claim} fails over from {host}", times, fault.end)


def fail_over(team, host, remaining):
    """Runs the failover that is advised for a lost host.

    The claims in `remaining` have no replica.
    """

    def is_ready():
        conditions = team.cluster.ask(f"get node {host}")["status"]["conditions"]
        return any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)

    # An alert can come before the condition of the Node changes.
    poll(lambda: not is_ready(), 60, interval=2)
    command = f"orlop volume failover {host}"
    why = team.attempt(f"orlop why node/{host}")
    if command not in advice.commands(why.output):
        team.history.end(
            "Advice",
            f"{host} is lost, and its volumes have replicas, but no failover is advised: {why}",
        )

    alerts = [
        alert
        for alert in alarm.firing(team)
        if alert["at"] >= team.faults[host].start and re.search(rf"node/{host}\b", alert["title"])
    ]
    if alerts and not any(command in alert["text"] for alert in alerts):
        team.history.fail(
            "Advice", f"the alert about {host} lacks `{command}`: {alerts[0]['text']}"
        )

    # This plan excuses only the time that it names, so `read_plan` would allow too much.
    start = now()
    for entry in json.loads(team.run(f"{command} --dry-run -o json").stdout)["dataLoss"]:
        lag = re.search(r"last (\d+) seconds", entry["reason"])
        allow_loss(
            team, host, entry["name"], copied_until(start, int(lag[1])) if lag else -math.inf
        )

    result = team.attempt(command) if remaining else team.run(command)
    if remaining and (result.ok or result.timed_out):
        team.history.fail("Result", f"{', '.join(remaining)} have no replica, but {result}")
    if left := set(team.cluster.claims_on(host)) - set(remaining):
        team.history.end(
            "Result", f"{', '.join(sorted(left))} are still on {host}, although {result}"
        )


def wait_for_failover(team, host, claims, seconds):
    """Waits until other hosts have taken over these claims without a command."""

    def left():
        return sorted(
            claim
            for claim, record in records(team).items()
            if claim in claims and (record["primary"] == host or record.get("takeover"))
        )

    if not poll(lambda: not left(), seconds, interval=2) and (names := left()):
        team.history.end(
            "Uptime",
            f"`orlop status` has shown automatic failover for {', '.join(names)}, but they have "
            f"not failed over {now() - team.faults[host].start:.0f} s after the loss of {host}",
        )


# === after each step ===


def settle(team):
    """Does what the team does about replicas when the application has recovered, and checks that
    they catch up.
    """
    cluster = team.cluster
    team.has_had_replicas |= team.project.replicas != "off"
    if not team.has_had_replicas or not cluster.has_quorum():
        return

    note_failovers(team)
    delete_diverged_files(team)
    if team.is_complete() and len(cluster.members("server")) < MIN_SERVERS:
        give_up_automatic_failover(team, f"there are fewer than {MIN_SERVERS} servers")
    if team.is_complete():
        clear_unused_claims(team)

    if not poll(lambda: not unsettled(team), COPY_SECONDS, interval=2) and (
        found := unsettled(team)
    ):
        team.history.end(
            "Data",
            f"the replicas are not as they were chosen {COPY_SECONDS} s after "
            f"{team.history.steps}:\n" + "\n".join(found),
        )
    if team.is_complete() and any(
        volume["state"] == "unplaced" for volume in team.replicas.values()
    ):
        give_up_automatic_failover(team, "no host has room for a replica")

    database = team.replicas.get(team.project.claims().get("db"), {})
    cluster.database_replica = database.get("replica")
    team.faults = {host: fault for host, fault in team.faults.items() if host in cluster.down()}
    team.notes["replicas settled"] = now()


def note_failovers(team):
    """Finds the failovers since the last call.

    Only a fault excuses an automatic one, and `fail_over` the others.
    """
    known = team.notes.setdefault("failovers", set())
    for claim, record in records(team).items():
        failover = record.get("lastFailover", {})
        key = claim, failover.get("from"), failover.get("lostSince")
        if not failover or record.get("takeover") or key in known:
            continue

        known.add(key)
        host = failover["from"]
        team.history.log(f"{claim} has failed over from {host} to {record['primary']}")
        if host in team.faults:
            team.diverged[claim] = host
            if is_automatic(team):
                allow_loss(team, host, claim)


def delete_diverged_files(team):
    """Expects an alert about the files that a former primary has kept when it is back, and
    deletes them as advised.
    """

    def commands():
        findings = team.cluster.ask("status")["sections"].get("replicas", {}).get("findings", [])
        return {
            it["name"]: command
            for it in findings
            if it["reason"] == "ReplicaDiverged"
            for command in advice.commands(it["message"])
            if command.endswith(" --delete")
        }

    claims = {claim for claim, host in team.diverged.items() if host in team.cluster.running()}
    team.diverged = {
        claim: host for claim, host in team.diverged.items() if host in team.cluster.down()
    }
    if not claims:
        return

    problem = team.history.add_problem("a former primary has kept its files")
    names = ", ".join(sorted(claims))
    if poll(lambda: claims <= set(commands()), alarm.ALERT_SECONDS, interval=2):
        alarm.expect_alert(
            team, problem.start, "has failed over", f"the previous files of {names} are kept"
        )
    else:
        team.history.fail(
            "Data",
            f"the former primary of {names} is back, but `orlop status` reports no kept file",
        )

    # One command names all claims whose files have the same number.
    for command in sorted(set(commands().values())):
        team.run(command)
    if not poll(lambda: not commands(), 60, interval=2):
        team.history.fail(
            "Advice", f"the kept files of {names} are still reported after their deletion"
        )
    problem.end = now()


def give_up_automatic_failover(team, reason):
    """Deploys the manual failover, because Orlop rightly reports that the automatic one is not
    in force.
    """
    if team.project.replicas == "automatic":
        team.history.log(f"the team chooses the manual failover: {reason}")
        team.history.add_problem(reason).start = team.notes.get("replicas settled", 0)
        releases.deploy(team, lambda project: replace(project, replicas="manual"))
        team.wait_for_clients()
        clear_unused_claims(team)
        team.history.close_periods()
        team.cluster.read_placement(team.project)
        poll(lambda: not unsettled(team), COPY_SECONDS, interval=2)


def clear_unused_claims(team):
    """Ends the automatic failover of claims that have left the project, because no deployment
    changes them.
    """
    if team.project.replicas == "automatic":
        return
    for claim in team.cluster.ask(f"get persistentvolumeclaims -n {NAME}")["items"]:
        name = claim["metadata"]["name"]
        is_unused = name not in team.project.claims().values()
        if is_unused and claim["metadata"].get("annotations", {}).get(FAILOVER) == "automatic":
            team.run(f"orlop annotate pvc {name} -n {NAME} {FAILOVER}-")


def unsettled(team):
    """Returns how the replicas differ from what the project asks for and the hosts allow, one
    line each.
    """
    cluster = team.cluster
    volumes = read(team)
    found = []
    for claim, volume in volumes.items():
        is_down = volume["primary"] in cluster.down() or volume["replica"] in cluster.down()
        is_excused = volume["state"] != "takingOver" and (is_down or lacks_room(team, volume))
        if volume["state"] != "current" and not is_excused:
            found.append(f"{claim}: {json.dumps(volume)}")
    if not team.is_complete() or len(cluster.members()) == 1:
        return found

    for claim in team.project.claims().values():
        volume = volumes.get(claim)
        mode = "off" if not volume else "automatic" if volume["isAutomatic"] else "manual"
        # Without a replica, no failover is automatic.
        if mode != team.project.replicas and not (
            volume and team.project.replicas != "off" and not volume["replica"]
        ):
            found.append(f"{claim}: {mode} instead of {team.project.replicas}")
    return found
