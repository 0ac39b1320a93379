"""Goes back to the previous release, if only the code or a variable has changed since."""

import re
from dataclasses import replace

import releases
from project import NAME, NEEDED_BY

WEIGHT = 2
EXCLUDES = ["everything"]


def precondition(team):
    if not team.can_work() or len(team.releases) < 2 or team.releases[-1] != team.project:
        return False
    previous = team.releases[-2]
    return (
        previous != team.project
        and replace(team.project, version=previous.version, greeting=previous.greeting) == previous
    )


def run(team):
    command = f"orlop rollout undo app/{NAME} -n {NAME}"
    plan = team.attempt(f"{command} --dry-run=client").output
    for name, reason in re.findall(
        r"^interruption: \w+/(\S+) in namespace \S+: (.*)", plan, re.MULTILINE
    ):
        team.history.allow_outage(
            team.clients_of({"name": name}, NEEDED_BY, []), f"the plan says of {name}: {reason}"
        )

    # The application declares `rollback: always`, so its earlier image needs no confirmation.
    team.run(command)
    result = team.run(f"orlop rollout status app/{NAME} -n {NAME}")

    team.project = team.releases[-2]
    team.releases = [team.project]
    releases.check_running(team, team.project, result)
