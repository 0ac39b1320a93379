"""Deploys the project as it is. No pod may be replaced."""

import releases


def precondition(team):
    return team.can_work() and team.is_complete() and team.releases[-1:] == [team.project]


def run(team):
    def pods():
        return {
            pod["metadata"]["name"]
            for pod in team.cluster.pods()
            if "deletionTimestamp" not in pod["metadata"]
        }

    before = pods()
    result = releases.deploy(team)
    if not team.is_disturbed and (created := pods() - before):
        team.history.fail(
            "Result", f"nothing has changed, but {', '.join(sorted(created))} started: {result}"
        )
