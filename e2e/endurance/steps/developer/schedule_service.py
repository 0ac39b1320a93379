"""Adds a service that runs each minute, reads the log of a run, and removes the service."""

from dataclasses import replace

import releases
from lab.waiting import poll
from project import NAME, REPORT

EXCLUDES = ["everything"]
# A minute until it is due, and the time to pull its image.
RUN_SECONDS = 120


def precondition(team):
    return team.can_work() and team.is_complete() and team.project.format == "compose"


def run(team):
    def objects():
        items = team.cluster.ask(f"get cronjobs,jobs,pods -n {NAME}")["items"]
        return [item for item in items if item["metadata"]["name"].split("-")[0] == "report"]

    def has_run():
        return any(item["kind"] == "Job" and item["status"].get("succeeded") for item in objects())

    result = releases.release(team, lambda project: replace(project, is_scheduled=True))
    if not poll(has_run, RUN_SECONDS, interval=2):
        team.history.fail(
            "Result", f"the scheduled service has not succeeded {RUN_SECONDS} s after {result}"
        )
    elif REPORT not in (logs := team.run(f"orlop compose -p {NAME} logs report")).stdout:
        team.history.fail(
            "Result", f"the scheduled service has run, but its log is missing: {logs}"
        )

    result = releases.release(team, lambda project: replace(project, is_scheduled=False))
    if not poll(lambda: not objects(), 60, interval=2):
        team.history.fail(
            "Growth", f"objects of the scheduled service stay after its removal: {result}"
        )
