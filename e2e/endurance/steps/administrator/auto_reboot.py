"""A host asks for a reboot, and the team lets the cluster do that. Only this host reboots, and
sends no alert.
"""

import re

import faults
import operations
from history import now
from lab.hosts import Host
from lab.waiting import poll

EXCLUDES = ["everything"]
# The aftermath of earlier problems, and a drain.
REQUEST_SECONDS = 300
choose = faults.choose_host


def precondition(team, host):
    # A host has one attempt in each window.
    is_first = host not in team.notes.get("rebooted", ())
    return (
        team.can_work()
        and faults.is_only_fault(team, host)
        and is_first
        and not team.history.has_lasting_problem()
    )


def run(team, host):
    cluster = team.cluster
    team.notes.setdefault("rebooted", set()).add(host)
    # The `systemctl reboot` of the lab only writes a file. Another one must never get this request.
    team.network.must(
        host, 'grep -q systemd.py "$(command -v systemctl)"; touch /run/reboot-required'
    )
    # A change of its Node makes the agent look for the file at once.
    team.run(f"orlop annotate --overwrite node {host} example.com/updated=yes")

    began = now()
    team.history.add_problem(f"{host} is drained for a reboot")
    operations.allow_eviction(team, host)
    hour = int(team.network.must(host, "date -u +%H"))
    window = f"{hour:02}:00-{(hour + 2) % 24:02}:00"
    result = team.run(f"orlop node auto-reboot enable --window {window} --time-zone UTC --yes")

    if poll(lambda: requested(team), REQUEST_SECONDS, interval=1) == [host]:
        cluster.read_placement(team.project)
        faults.interrupt(team, host, f"{host} reboots", Host.shut_down, 0, Host.power_on)
        team.wait_until_alone()
        if cluster.ask(f"get node {host}")["spec"].get("unschedulable"):
            team.history.fail("Result", f"{host} has returned from its reboot, but stays cordoned")
        if again := requested(team):
            team.history.fail(
                "Uptime", f"only {host} has asked for a reboot, but then {', '.join(again)} get one"
            )
    else:
        team.history.fail(
            "Result", f"{host} asks for a reboot, but {requested(team)} get one after {result}"
        )
        team.network.must(host, "rm /run/reboot-required")
    team.run("orlop node auto-reboot disable")

    for alert in team.provider.alerts:
        if (
            alert["at"] > began
            and alert["status"] == "firing"
            and re.search(rf"node/{host}\b", alert["title"])
        ):
            team.history.fail(
                "Alarm", f"the reboot of {host} is planned, but an alert fires: {alert['title']}"
            )


def requested(team):
    """Returns the hosts on which `systemctl reboot` has run since their start."""
    return [
        host
        for host in team.cluster.running()
        if (team.network.root(host) / "run/reboot-requests").exists()
    ]
