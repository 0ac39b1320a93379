"""Searches the logs for a line of a pod that is gone. Each way to search must find it once."""

import os

from project import NAME

EXCLUDES = ["everything"]
# A node removes archived logs when more of its disk is used.
FULL_PERCENT = 84


def precondition(team):
    return team.can_work() and team.is_complete()


def run(team):
    worker = team.project.name("worker")
    team.run(f"orlop rollout status deployment/{worker} -n {NAME} --timeout 2m")
    pod = next(
        pod
        for pod in team.cluster.pods()
        if pod["metadata"]["name"].startswith(f"{worker}-")
        and "deletionTimestamp" not in pod["metadata"]
    )
    name = pod["metadata"]["name"]
    line = f"order-{os.urandom(6).hex()}"
    team.run(f"orlop exec -n {NAME} {name} -- sh -c 'echo {line} >/proc/1/fd/1'")

    team.history.add_problem("the pod of the worker is deleted")
    team.run(f"orlop delete pod {name} -n {NAME} --timeout 1m")
    team.run(f"orlop rollout status deployment/{worker} -n {NAME} --timeout 2m")

    used = team.network.must(pod["spec"]["nodeName"], "df --output=pcent /var/log | tail -n 1")
    allowed = (0, 1) if int(used.strip(" %\n")) >= FULL_PERCENT else (1,)
    for arguments in (f"app/{NAME} --grep {line}", f"deployment/{worker} --since 1h", name):
        result = team.run(f"orlop logs -n {NAME} {arguments}", is_fatal=False)
        if (count := result.stdout.count(line)) not in allowed:
            team.history.fail(
                "Data",
                f"the deleted pod {name} has logged {line} once, not {count} times: {result}",
            )
