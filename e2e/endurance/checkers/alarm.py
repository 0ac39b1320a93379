"""Alarm: what the test has broken sends an alert, nothing else does, and a sound cluster is
green.
"""

import re

from history import now
from lab.waiting import poll

# The delay of the alerts, two rounds of 30 seconds, and the time to notice a failure and to elect a
# leader.
ALERT_SECONDS = 110
# Time for which a problem may be reported after it has ended. Failures of a gateway count for a
# minute.
AFTERMATH_SECONDS = 90


def firing(team):
    """Returns the alerts that have not ended."""
    last = {alert["id"]: alert for alert in team.provider.alerts}
    return [alert for alert in last.values() if alert["status"] == "firing"]


def expect_alert(team, since, pattern, problem):
    """Waits for an alert after `since` whose text matches.

    Returns it, or None after recording the failure.
    """

    def find():
        # An alert that has not ended since an earlier problem is not sent again.
        alerts = [
            alert
            for alert in team.provider.alerts
            if alert["status"] == "firing" and alert["at"] >= since
        ]
        alerts += firing(team)
        return next(
            (
                alert
                for alert in alerts
                if re.search(pattern, f"{alert['title']} {alert['text']}", re.I)
            ),
            None,
        )

    alert = poll(find, ALERT_SECONDS)
    if not alert and team.is_disturbed:
        team.wait_until_alone()
        alert = poll(find, ALERT_SECONDS)
    if not alert:
        team.history.fail("Alarm", f"{problem}, but no alert says so after {ALERT_SECONDS} s")
    return alert


def has_cause(problems, time):
    """Returns whether one of the problems can be reported at a time."""
    return any(problem.overlaps(time - AFTERMATH_SECONDS, time) for problem in problems)


def check(team):
    """Judges the alerts since the last check, and the status."""
    history = team.history
    judged = team.notes.get("judged alerts", 0)
    alerts = team.provider.alerts[judged:]
    team.notes["judged alerts"] = judged + len(alerts)
    for alert in alerts:
        if alert["status"] == "firing" and not has_cause(history.problems, alert["at"]):
            history.fail(
                "Alarm", f"nothing is broken, but an alert fires: {alert['title']}\n{alert['text']}"
            )
    if team.notes.get("copy is a test"):
        for alert in team.provider.alerts_of_spare[:1]:
            history.fail(
                "Alarm",
                f"the test restore on the spare host sends alerts as the cluster: {alert['title']}",
            )

    if team.cluster.has_quorum() and not has_cause(history.problems, now()):
        expect_green(team, 30)
    elif team.cluster.has_quorum() and history.has_lasting_problem() and not findings(team):
        reasons = ", ".join(problem.reason for problem in history.problems if problem.is_lasting)
        history.fail("Alarm", f"`orlop status` finds no problem, although {reasons}")


def check_at_end(team):
    """Checks that the status is green once the last problem is over, and that each alert then
    ends.
    """
    if team.history.has_lasting_problem() or not expect_green(team, AFTERMATH_SECONDS + 30):
        return

    if not poll(lambda: not firing(team), ALERT_SECONDS):
        titles = ", ".join(alert["title"] for alert in firing(team))
        team.history.fail("Alarm", f"the cluster is green, but these alerts do not end: {titles}")


def findings(team):
    """Returns what `orlop status` calls a problem or unknown, one line each."""
    sections = team.cluster.ask("status")["sections"]
    return [
        f"{name}: {finding['kind']} {finding['name']} {finding['message']}"
        for name, section in sections.items()
        for finding in section["findings"]
        if finding["health"] in ("problem", "unknown")
    ]


def expect_green(team, seconds):
    """Waits until the status has no problem, and returns whether it has none."""
    if poll(lambda: not findings(team), seconds, interval=3) or not (found := findings(team)):
        return True
    team.history.fail("Alarm", "nothing is broken, but `orlop status` reports: " + "\n".join(found))
    return False
