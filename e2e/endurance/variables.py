"""How the team changes the variables that the cluster has for its App."""

import re
from dataclasses import replace

import releases
from history import now
from project import NAME, NEEDED_BY


def can_change(team, **_):
    """The precondition of these steps: a Compose project runs as it was committed."""
    return (
        team.can_work()
        and team.project.format == "compose"
        and team.releases[-1:] == [team.project]
    )


def attempt(team, arguments):
    """Runs `orlop env`, and returns its result.

    It has no dry run, so the plan that it prints excuses failed requests.
    """
    began = now()
    result = team.attempt(f"orlop env -p {NAME} {arguments}")
    for name, reason in re.findall(r"interruption of \w+/([^\s:]+)[^:]*: (.*)", result.output):
        clients = team.clients_of({"name": name}, NEEDED_BY, [])
        team.history.allow_outage(clients, f"the plan says of {name}: {reason}").start = began
        team.history.add_problem(reason).start = began

    # The revision before the present one is no longer a commit.
    team.releases = [team.project]
    return result


def change(team, arguments, greeting):
    """Runs an `orlop env` that must succeed, after which the site must have a greeting."""
    result = team.insist(lambda: attempt(team, arguments))
    team.run(f"orlop rollout status app/{NAME} -n {NAME}")
    check_greeting(team, greeting, result)


def check_greeting(team, greeting, result):
    """Checks that the site serves the last commit with a greeting."""
    releases.check_running(team, replace(team.project, greeting=greeting), result)


def check_names(team, expected, result):
    """Checks which variables the cluster has after a command."""
    rows = team.run(f"orlop env -p {NAME} list").stdout.splitlines()[1:]
    names = [row.split()[0] for row in rows]
    if names != expected:
        team.history.fail(
            "Result", f"the cluster has the variables {names} instead of {expected}, after {result}"
        )
