"""A host that was given up and removed starts again. It must not become part of the cluster, or
do harm.
"""

import time

from checkers import alarm
from lab.waiting import poll

WEIGHT = 6
# Its agent tries all servers within this time.
SECONDS = 15


def retired(team):
    return [host for host in team.cluster.hosts.values() if host.is_retired and not host.is_up]


def precondition(team):
    return team.can_work() and bool(retired(team))


def run(team):
    host = retired(team)[0]
    host.is_up = True
    team.lab[host.name].power_on()
    time.sleep(SECONDS)
    if host.was_server:
        follow_alert(team, host)


def follow_alert(team, host):
    """A server that reaches no other one cannot learn of its removal. Its alert must say so."""

    def find():
        advice = f"if {host.name} was removed while it was off, turn its host off again"
        return next((alert for alert in alarm.firing(team) if advice in alert["text"]), None)

    team.history.add_problem(f"the removed server {host.name} runs")
    alert = poll(find, alarm.ALERT_SECONDS)

    # One that has learned of its removal forgets it when it restarts, and alerts when a later step
    # cuts it off.
    host.is_up = False
    team.lab[host.name].power_off()
    if alert:
        # The server that has sent it cannot end it.
        team.provider.alerts.append({**alert, "status": "resolved"})
