"""Drains a node for maintenance, and uses it again."""

import faults
import operations

EXCLUDES = ["administration"]
choose = faults.choose_host
precondition = faults.is_only_fault


def run(team, host):
    team.history.add_problem(f"{host} is drained")
    operations.allow_eviction(team, host)

    # If another step makes the drain fail, the maintenance is put off.
    result = team.attempt(
        f"orlop drain {host} --ignore-daemonsets --delete-emptydir-data --timeout 2m"
    )
    if result.status != 0 and not team.is_disturbed:
        team.history.fail("Result", f"nothing is in its way, but {result}")
    elif not team.is_disturbed:
        pods = team.cluster.pods()
        left = [pod["metadata"]["name"] for pod in pods if pod["spec"].get("nodeName") == host]
        if left:
            team.history.fail("Result", f"{', '.join(left)} still run on {host}, although {result}")
    team.run(f"orlop uncordon {host}")
