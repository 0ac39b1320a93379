"""Reads all backups back, or the newest one."""

import backups

EXCLUDES = ["backups"]


def choose(team, random):
    return {"which": random.choice(["all", "latest"])}


def precondition(team, which):
    return backups.can_begin(team) and bool(team.backups)


def run(team, which):
    result = team.run(backups.command(team, "verify" if which == "all" else "verify --latest"))
    expected = f"backup {team.backups[-1].id} is intact" if which == "all" else "is intact"
    if expected not in result.output:
        team.history.fail("Result", f'the output lacks "{expected}": {result}')
